"""The numbered Secrets and ConfigMaps of the trial `large`."""

import functools
import random
import time
import uuid
from dataclasses import dataclass

from harness.protobuf import encode

NAMESPACE = "large"
OBJECT_BYTES = 100_000
# The protobuf field of each kind that maps names to bytes.
DATA_FIELDS = {"Secret": 2, "ConfigMap": 3}


def name_of(number: int) -> str:
    return f"object-{number:08}"


@functools.cache
def noise() -> bytes:
    return random.Random(0).randbytes(32 << 20)


def content_of(number: int) -> bytes:
    """Returns random bytes cheaply. Objects overlap, but too far apart for compression to notice."""
    start = number * OBJECT_BYTES % (len(noise()) - OBJECT_BYTES)
    return noise()[start : start + OBJECT_BYTES]


@dataclass
class Resource:
    kind: str
    count: int
    revision: int = 0  # of the last object that was written

    @property
    def path(self) -> str:
        return f"/api/v1/namespaces/{NAMESPACE}/{self.kind.lower()}s"

    def key(self, number: int) -> bytes:
        return f"/registry/{self.kind.lower()}s/{NAMESPACE}/{name_of(number)}".encode()

    def encode(self, number: int) -> bytes:
        """Returns an object in the format that the API server both accepts and stores."""
        uid, created = str(uuid.uuid4()).encode(), encode((1, int(time.time())))
        metadata = encode((1, name_of(number).encode()), (3, NAMESPACE.encode()), (5, uid), (8, created))
        item = encode((1, metadata), (DATA_FIELDS[self.kind], encode((1, b"content"), (2, content_of(number)))))
        return b"k8s\0" + encode((1, encode((1, b"v1"), (2, self.kind.encode()))), (2, item))
