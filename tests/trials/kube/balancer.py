"""A TCP load balancer in front of a primary and its standby."""

import contextlib
import select
import socket
import threading
from collections.abc import Iterator, Sequence
from socketserver import BaseRequestHandler, ThreadingTCPServer

from harness.network import LOOPBACK
from harness.sites import Site

PORT = 12369
PROBE_SECONDS = 0.25


class Balancer(ThreadingTCPServer):
    """Forwards connections to etcd's port of the cluster that passes `/primary`, and closes them once it fails.

    New connections wait while there is no primary.
    """

    url = f"http://{LOOPBACK}:{PORT}"
    allow_reuse_address = True
    # An API server opens a connection for each kind of object.
    request_queue_size = 256

    def __init__(self, sites: Sequence[Site]) -> None:
        super().__init__((LOOPBACK, PORT), BaseRequestHandler)
        self._sites = sites
        self._target: int | None = None  # the primary's port
        self._ending = threading.Event()

    @contextlib.contextmanager
    def up(self) -> Iterator[None]:
        threads = [threading.Thread(target=work) for work in (self.serve_forever, self._probe)]
        with self:
            for thread in threads:
                thread.start()
            try:
                yield
            finally:
                self._ending.set()
                self.shutdown()
                for thread in threads:
                    thread.join()

    def _probe(self) -> None:
        while not self._ending.wait(PROBE_SECONDS):
            self._target = next((site.first_etcd_port for site in self._sites if site.is_primary()), None)

    def finish_request(self, request: object, _address: object) -> None:
        """Serves one connection, in its own thread."""
        assert isinstance(request, socket.socket)
        while (port := self._target) is None:
            if self._ending.wait(PROBE_SECONDS):
                return

        # Either side may be killed at any moment. The client then connects again.
        with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, port)) as server:
            peers = {request: server, server: request}
            for side in peers:
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

            while self._target == port and not self._ending.is_set():
                for source in select.select(list(peers), [], [], PROBE_SECONDS)[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    peers[source].sendall(data)
