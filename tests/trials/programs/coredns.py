"""CoreDNS without a cache, which reads the store for every query. The setting is the last byte of an address."""

import contextlib
import json
from collections.abc import Iterator, Sequence
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import dns.rcode
from harness import CheckError, require, running, wait_for
from harness.network import LOOPBACK

from .program import Program
from .tools import BIN, ENVIRONMENT, TIMEOUT_SECONDS, Etcdctl

PORT = 15353
NAME, KEY = "shop.trial.test.", "/skydns/test/trial/shop"
# Reserved for documentation. Nothing connects to it.
NETWORK = "192.0.2."
# CoreDNS itself gives up on the store after 5 s.
QUERY_SECONDS = 10
RESEND_SECONDS = 1

COREFILE = """
trial.test:{port} {{
    bind {host}
    errors
    etcd {{
        path /skydns
        endpoint {urls}
    }}
}}
"""


class CoreDNS(Program):
    def __init__(self, work: Path) -> None:
        super().__init__(work)
        self._written_setting = 0

    @contextlib.contextmanager
    def running(self, urls: Sequence[str]) -> Iterator[None]:
        self.write(Etcdctl(urls), 0)
        file = self.directory / "Corefile"
        file.write_text(COREFILE.format(port=PORT, host=LOOPBACK, urls=" ".join(urls)))

        with running([BIN / "coredns", "-conf", file], self.log, env=ENVIRONMENT) as process:

            def responds() -> bool:
                require(process.poll() is None, f"CoreDNS has exited with status {process.returncode}")
                return self._query(RESEND_SECONDS) is not None

            wait_for("CoreDNS responds", responds, TIMEOUT_SECONDS)
            yield

    def write(self, etcdctl: Etcdctl, setting: int) -> None:
        etcdctl.insist("put", KEY, json.dumps({"host": f"{NETWORK}{setting}"}))
        self._written_setting = setting

    def await_setting(self, setting: int, is_node_frozen: bool = False) -> None:
        # The first answer must have it, because reads are linearizable.
        assert setting == self._written_setting
        self.probe(is_node_frozen)

    def probe(self, is_node_frozen: bool = False) -> None:
        if is_node_frozen:
            # As with etcd, CoreDNS keeps sending every third read to the frozen node. Resolvers repeat such queries.
            wait_for("CoreDNS resolves the name", lambda: self._query(RESEND_SECONDS) is not None, TIMEOUT_SECONDS)
        else:
            require(self._query(QUERY_SECONDS) is not None, "a query failed although no node was frozen")

    def _query(self, seconds: float) -> int | None:
        """Returns the setting, or None after a timeout or SERVFAIL. Raises CheckError for a wrong or stale answer."""
        oldest = self._written_setting
        try:
            response = dns.query.udp(dns.message.make_query(NAME, "A"), LOOPBACK, seconds, PORT)
        except dns.exception.Timeout:
            return None
        if response.rcode() == dns.rcode.SERVFAIL:
            return None

        addresses = [record.to_text() for records in response.answer for record in records]
        if len(addresses) != 1 or not addresses[0].startswith(NETWORK):
            raise CheckError(f"expected one address, but the response is:\n{response}")
        setting = int(addresses[0].removeprefix(NETWORK))
        require(setting >= oldest, f"the answer has the setting {setting}, although {oldest} was written before")
        return setting
