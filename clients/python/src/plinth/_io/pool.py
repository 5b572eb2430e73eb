"""The connections and other resources of one process or event loop."""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Generic, TypeVar
from weakref import WeakSet

from plinth._io.base import Resource

C = TypeVar("C")


class Pool(Generic[C]):
    """Lends each HTTP client to one request at a time.

    A shared httpx client scans all of its connections for every request, which takes quadratic time under load.
    """

    def __init__(self, create: Callable[[], C]) -> None:
        self._create = create
        self.clients: list[C] = []
        # Used without a lock, because the garbage collector may return the client of a stream at any time.
        self._idle: deque[C] = deque()
        self._resources: WeakSet[Resource] = WeakSet()
        self._resources_lock = threading.RLock()

    @contextmanager
    def borrow(self) -> Iterator[C]:
        client = self._take()
        try:
            yield client
        finally:
            self._idle.append(client)

    def _take(self) -> C:
        try:
            return self._idle.pop()
        except IndexError:
            client = self._create()
            self.clients.append(client)
            return client

    def adopt(self, resource: Resource) -> None:
        with self._resources_lock:
            self._resources.add(resource)

    async def close_resources(self) -> None:
        with self._resources_lock:
            resources = list(self._resources)
        for resource in resources:
            await resource.close()
