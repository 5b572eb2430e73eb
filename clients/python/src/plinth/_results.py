"""The results of reads, commits and watches."""

from collections.abc import MutableMapping
from typing import NamedTuple

Item = tuple[bytes, bytes]
Values = list[bytes | None]


class Commit(NamedTuple):
    """The position of a transaction in the commit order."""

    version: int
    versionstamp: bytes | None
    """Ten bytes, unique to the transaction; None if it changed nothing."""


class Versioned(NamedTuple):
    """A value with the version of its last change."""

    value: bytes
    version: int
    """0 if the key was written before format level 7. Every version check of such a key fails."""


class KeyFields(NamedTuple):
    """The fields of a key besides its value. A key that was written before format level 13 may lack them."""

    mod_version: int | None = None
    """The version of the last change."""
    create_version: int | None = None
    """The version that created the key."""
    change_count: int | None = None
    """The number of transactions that have written the key, from the one that created it on."""
    lease_hash: str | None = None
    """Equal for keys that share a lease, and None for a key without one. It is not the lease's id."""


class Entry(NamedTuple):
    """A key with its value and fields."""

    key: bytes
    value: bytes | None
    """None in a listing with `keys_only`."""
    value_bytes: int
    """The length of the value."""
    fields: KeyFields


class _ChangeTuple(NamedTuple):
    version: int
    """The commit version, which all changes of one commit share."""
    key: bytes
    value: bytes | None
    """None if the key was deleted."""
    end: bytes | None
    """Set if a range was deleted: the keys from `key` up to, but not including, `end`."""


class Change(_ChangeTuple):
    """A committed change of a key."""

    # Not a member of the tuple, which programs unpack into four names.
    fields: KeyFields = KeyFields()
    """The key's fields after the change."""

    def apply_to(self, items: MutableMapping[bytes, bytes]) -> None:
        """Makes this change in a local copy of the keys."""
        if self.end is not None:
            for key in [key for key in items if self.key <= key < self.end]:
                del items[key]
        elif self.value is None:
            items.pop(self.key, None)
        else:
            items[self.key] = self.value
