"""Traefik, which takes a route from the store and watches it. The setting is a header of the route's responses."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from harness import connect, request, require, running, wait_for
from harness.network import LOOPBACK

from .program import Program
from .tools import BIN, ENVIRONMENT, TIMEOUT_SECONDS, Etcdctl

PORT = 18080
# Traefik's own service `ping` stands in for a backend.
ROUTE = {"rule": "Path(`/shop`)", "service": "ping@internal", "middlewares/0": "stamp"}
HEADER = "X-Setting"


class Traefik(Program):
    def __init__(self, work: Path) -> None:
        super().__init__(work)
        self._probed_setting = 0

    @contextlib.contextmanager
    def running(self, urls: Sequence[str]) -> Iterator[None]:
        self.write(Etcdctl(urls), 0)
        for name, value in ROUTE.items():
            Etcdctl(urls).insist("put", f"traefik/http/routers/shop/{name}", value)

        command = [
            str(BIN / "traefik"),
            f"--entrypoints.web.address={LOOPBACK}:{PORT}",
            f"--providers.etcd.endpoints={','.join(url.removeprefix('http://') for url in urls)}",
            "--providers.providersthrottleduration=100ms",
            "--ping.manualrouting=true",
            "--global.checknewversion=false",
            "--global.sendanonymoususage=false",
            "--log.level=INFO",
            "--log.nocolor=true",
        ]
        with running(command, self.log, env=ENVIRONMENT) as process:

            def has_route() -> bool:
                require(process.poll() is None, f"Traefik has exited with status {process.returncode}")
                return request(PORT, "GET", "/shop").status == 200

            wait_for("Traefik has the route", has_route, TIMEOUT_SECONDS, ignoring=(OSError,))
            yield

    def write(self, etcdctl: Etcdctl, setting: int) -> None:
        etcdctl.insist("put", f"traefik/http/middlewares/stamp/headers/customResponseHeaders/{HEADER}", str(setting))

    def await_setting(self, setting: int, is_node_frozen: bool = False) -> None:
        # Traefik sends no keepalives. As with etcd, a watch at a frozen node stays silent until that node resumes.
        if not is_node_frozen:
            wait_for(f"the route has the setting {setting}", lambda: self._setting() == setting, TIMEOUT_SECONDS)

    def probe(self, is_node_frozen: bool = False) -> None:
        setting = self._setting()
        require(setting >= self._probed_setting, f"the setting went back from {self._probed_setting} to {setting}")
        self._probed_setting = setting

    def _setting(self) -> int:
        with contextlib.closing(connect(PORT, TIMEOUT_SECONDS)) as connection:
            connection.request("GET", "/shop")
            response = connection.getresponse()
            is_stamped = response.status == 200 and HEADER in response.headers
            require(is_stamped, f"the route returned {response.status} with {response.getheaders()}")
            return int(response.headers[HEADER])
