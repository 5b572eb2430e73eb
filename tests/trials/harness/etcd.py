"""The methods and messages of etcd's API that the trials need. The field numbers are those of etcd's rpc.proto."""

from collections.abc import Iterable

from .protobuf import content, decode, encode, integer

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
TXN = "/etcdserverpb.KV/Txn"
DELETE = "/etcdserverpb.KV/DeleteRange"
GRANT = "/etcdserverpb.Lease/LeaseGrant"
REVOKE = "/etcdserverpb.Lease/LeaseRevoke"
RENEW = "/etcdserverpb.Lease/LeaseKeepAlive"
WATCH = "/etcdserverpb.Watch/Watch"
STATUS = "/etcdserverpb.Maintenance/Status"
LOCK = "/v3lockpb.Lock/Lock"
UNLOCK = "/v3lockpb.Lock/Unlock"


def span(key: bytes, start: bytes | None = None) -> bytes:
    """Names one key, or a prefix if it ends with a slash. This is a whole Range or DeleteRange request."""
    return encode((1, start or key), (2, key[:-1] + b"0" if key.endswith(b"/") else None))


def page(prefix: bytes, limit: int, start: bytes | None = None, at_revision: int | None = None) -> bytes:
    return span(prefix, start) + encode((3, limit), (4, at_revision))


def count_only(prefix: bytes) -> bytes:
    return span(prefix) + encode((9, True))


def put(key: bytes, value: bytes, lease: int | None = None, prev_kv: bool = False) -> bytes:
    return encode((1, key), (2, value), (3, lease), (4, prev_kv or None))


def txn(
    compares: Iterable[bytes] = (),
    gets: Iterable[bytes] = (),
    puts: Iterable[bytes] = (),
    deletes: Iterable[bytes] = (),
    else_gets: Iterable[bytes] = (),
) -> bytes:
    kinds = (2, 1, gets), (2, 2, puts), (2, 3, deletes), (3, 1, else_gets)
    operations = ((branch, encode((kind, request))) for branch, kind, requests in kinds for request in requests)
    return encode(*((1, compare) for compare in compares), *operations)


def exists(key: bytes) -> bytes:
    """The compare `version > 0`."""
    return encode((1, 1), (3, key), (4, 0))


def value_differs(key: bytes, value: bytes) -> bytes:
    """The compare `value != VALUE`, which conflicts with every write of the key."""
    return encode((1, 3), (2, 3), (3, key), (7, value))


def swap(key: bytes, mod_revision: int, value: bytes, lease: int | None = None) -> bytes:
    """The Txn with which Kubernetes writes: it puts a key that is unchanged, and otherwise reads it."""
    is_unchanged = encode((2, 2), (3, key), (6, mod_revision))
    return txn([is_unchanged], puts=[put(key, value, lease)], else_gets=[span(key)])


def watch(key: bytes, start_revision: int | None = None, prev_kv: bool = False) -> bytes:
    return encode((1, span(key) + encode((3, start_revision), (6, prev_kv or None))))


def grant(ttl: int) -> bytes:
    return encode((1, ttl))


def lease_request(lease: int) -> bytes:
    """A renewal or a Revoke."""
    return encode((1, lease))


def lock(name: bytes, lease: int) -> bytes:
    return encode((1, name), (2, lease))


def unlock(lock_response: bytes) -> bytes:
    return encode((1, content(lock_response, 2)))


def revision(response: bytes) -> int:
    return integer(response, 1, 3)


def has_succeeded(txn_response: bytes) -> bool:
    return bool(integer(txn_response, 2))


def conflicting_revision(swap_response: bytes) -> int:
    """Returns the `mod_revision` that a failed swap has read."""
    return integer(swap_response, 3, 1, 2, 3)


def granted_lease(grant_response: bytes) -> int:
    return integer(grant_response, 2)


def renewed_ttl(renewal_response: bytes) -> int:
    """Returns 0 if the lease is gone."""
    ttl = integer(renewal_response, 3)
    return ttl if ttl < 1 << 63 else 0


def is_leader(status_response: bytes) -> bool:
    return integer(status_response, 1, 2) == integer(status_response, 4)


def raft_term(status_response: bytes) -> int:
    return integer(status_response, 6)


class KeyValue:
    def __init__(self, message: bytes) -> None:
        fields = decode(message)
        self.key: bytes = fields[1][0]
        self.value = b"".join(fields[5])
        self.mod_revision: int = fields[3][0]
        self.version: int = sum(fields[4])  # 0 in the event of a deletion


class RangeResponse:
    def __init__(self, message: bytes) -> None:
        fields = decode(message)
        self.revision = integer(fields[1][0], 3)
        self.kvs: list[bytes] = fields[2]
        self.has_more = any(fields[3])
        self.count: int = sum(fields[4])


class WatchResponse:
    def __init__(self, message: bytes) -> None:
        fields = decode(message)
        self.is_created = any(fields[3])
        self.is_canceled = any(fields[4])
        self.cancel_reason = "compacted" if any(fields[5]) else b"".join(fields[6]).decode()
        self.events: list[bytes] = fields[11]

    def changes(self) -> list[KeyValue]:
        return [KeyValue(content(event, 2)) for event in self.events]
