"""Builders for the mutations and checks of a commit."""

import threading
from abc import ABC, abstractmethod
from types import EllipsisType
from typing import Any, Final, Literal, Protocol

from plinth._encoding import Data, Json, Key, Ttl, deleted_range, key_bytes, key_json, to_json, ttl_seconds
from plinth.tuples import Versionstamp

Operation = Literal["min", "max", "and", "or", "xor", "append_if_fits", "compare_and_clear"]

Comparison = Literal["<", "<=", "=", "!=", ">=", ">"]

# The bytes of a key that the cluster replaces with the versionstamp.
_PLACEHOLDER: Final = bytes(10)
_ORDER_BYTES: Final = 2
_APPENDS_PER_PREFIX: Final = 256**_ORDER_BYTES


class AnyLease(Protocol):
    """A lease of either client."""

    @property
    def id(self) -> str: ...


class _AppendCounter:
    """Numbers a transaction's appends to each prefix. They share one versionstamp, so their keys need the number."""

    def __init__(self, counts: dict[bytes, int]) -> None:
        self._counts = counts
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        # A batch can be pickled and copied, and a lock cannot.
        return type(self), (self._counts,)

    def next_order(self, prefix: bytes) -> int:
        with self._lock:
            order = self._counts.get(prefix, 0)
            if order == _APPENDS_PER_PREFIX:
                raise ValueError(f"a transaction can append {order:,} values to {prefix!r}; use several transactions")
            self._counts[prefix] = order + 1
        return order


class Writes(ABC):
    """Mutations that are committed together, in the order in which they were made."""

    def __init__(self) -> None:
        self._appends = _AppendCounter({})

    @abstractmethod
    def _mutate(self, name: str, **arguments: object) -> None: ...

    def put(
        self,
        key: Key,
        value: Data,
        ttl: Ttl | None = None,
        *,
        lease: AnyLease | str | None = None,
        keep_lease: bool = False,
    ) -> None:
        """Sets a key. It expires after `ttl`, rounded up to seconds, or with `lease`, unless it is set again.

        With `keep_lease`, the key must exist, and expires when it would have.
        """
        expiry: dict[str, object] = {} if ttl is None else {"ttl": f"{ttl_seconds(ttl)}s"}
        if lease is not None:
            expiry["lease"] = lease if isinstance(lease, str) else lease.id
        if keep_lease:
            expiry["keep_lease"] = True
        self._mutate("set", key=key_json(key), value=to_json(value), **expiry)

    def delete(self, key: Key) -> None:
        """Deletes a key, if it exists."""
        self._mutate("clear", key=key_json(key))

    def delete_range(self, start: Key, end: Key) -> None:
        """Deletes the keys from `start` up to, but not including, `end`."""
        self._mutate("clear_range", **{"from": key_json(start), "to": key_json(end)})

    def delete_prefix(self, prefix: Key) -> None:
        """Deletes all keys that begin with the prefix. An empty one raises `ValueError`."""
        self.delete_range(*deleted_range(prefix))

    def add(self, key: Key, number: int) -> None:
        """Adds to an eight-byte counter. Additions never conflict with each other."""
        self._mutate("add", key=key_json(key), operand=number)

    def atomic(self, operation: Operation, key: Key, operand: Data | int) -> None:
        """Changes a value without reading it. Only "append_if_fits" conflicts, and it fails if the value gets too long.

        A number is signed, and needs a counter. Bytes are an unsigned little-endian number, and cut or extend the value
        to their own length. Arithmetic raises `TypeError` for a `str`.
        """
        if isinstance(operand, str) and operation not in ("append_if_fits", "compare_and_clear"):
            raise TypeError(f"the operand of {operation} is the text {operand!r}; pass an int, or bytes")
        self._mutate(operation, key=key_json(key), operand=_operand(operand))

    def append(self, prefix: Key, value: Data) -> None:
        """Sets a new key below the prefix. Such keys sort by commit, and within a commit in the order of the calls.

        A tuple prefix is extended by a `tuples.Versionstamp`, whose `order` counts the transaction's appends to
        that prefix from 0. Any other prefix is followed by the commit's ten-byte versionstamp and, from the second
        append on, by that number in two big-endian bytes. Raises `ValueError` after 65,536 appends to one prefix.
        """
        if isinstance(prefix, tuple):
            # The element's type code precedes the versionstamp, and its order follows.
            head = key_bytes((*prefix, Versionstamp(_PLACEHOLDER)))[: -len(_PLACEHOLDER) - _ORDER_BYTES]
        else:
            head = key_bytes(prefix)
        encoded = to_json(value)
        order = self._appends.next_order(head)
        # The first key has no suffix, as in earlier releases, whose readers may rely on that. It sorts before the rest.
        suffix = order.to_bytes(_ORDER_BYTES) if order or isinstance(prefix, tuple) else b""
        key = to_json(head + _PLACEHOLDER + suffix)
        self._mutate("set_versionstamped_key", key=key, value=encoded, offset=len(head))


class Batch(Writes):
    """Mutations that are committed in one request if all checks hold: `db.commit(batch)`."""

    def __init__(self) -> None:
        super().__init__()
        self._checks: list[Json] = []
        self._mutations: list[Json] = []

    def _mutate(self, name: str, **arguments: object) -> None:
        self._mutations.append({name: arguments})

    def check(self, key: Key, value: Data | None) -> None:
        """Requires the key to have this value, or to be absent if the value is None."""
        condition: Json = {"absent": True} if value is None else {"value": to_json(value)}
        self._checks.append({"key": key_json(key), **condition})

    def check_version(self, key: Key, version: int) -> None:
        """Requires the key's last change to have this version."""
        self._checks.append({"key": key_json(key), "mod_version": str(version)})

    def compare(self, key: Key, comparison: Comparison, value: Data | int) -> None:
        """Requires the comparison to hold for the key's value. A number is compared with a counter."""
        # Text is sent as such, so that the gateway can refuse to compare "10" with a counter.
        operand = value if isinstance(value, str) else _operand(value)
        self._checks.append({"key": key_json(key), "op": comparison, "value": operand})


def _operand(value: Data | int) -> Json | int:
    return value if isinstance(value, int) else to_json(value)


def _checked(key: Key, expected: Data | EllipsisType | None, version: int | None) -> Batch:
    batch = Batch()
    if not isinstance(expected, EllipsisType):
        batch.check(key, expected)
    if version is not None:
        batch.check_version(key, version)
    return batch


def single_put(
    key: Key,
    value: Data,
    expected: Data | EllipsisType | None,
    version: int | None = None,
    ttl: Ttl | None = None,
    lease: AnyLease | str | None = None,
    keep_lease: bool = False,
) -> Batch:
    batch = _checked(key, expected, version)
    batch.put(key, value, ttl, lease=lease, keep_lease=keep_lease)
    return batch


def single_delete(key: Key, expected: Data | EllipsisType | None, version: int | None = None) -> Batch:
    batch = _checked(key, expected, version)
    batch.delete(key)
    return batch


def single_delete_range(start: Key, end: Key) -> Batch:
    batch = Batch()
    batch.delete_range(start, end)
    return batch


def single_append(prefix: Key, value: Data) -> Batch:
    batch = Batch()
    batch.append(prefix, value)
    return batch


def single_add(key: Key, number: int) -> Batch:
    batch = Batch()
    batch.add(key, number)
    return batch
