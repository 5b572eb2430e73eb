"""Plinth and etcd, with TLS between all processes, client certificates, and authentication switched on."""

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path

from harness import running
from harness.authority import Authority
from harness.real_etcd import PORT, RealEtcd

from ..processes import ETCD_PORT, Plinth
from .access import Access


@contextlib.contextmanager
def plinth_store(plinth: Plinth, clients: Authority) -> Iterator[Access]:
    with plinth.up("--tls", f"--etcd-client-ca={clients.certificate}"):
        access = Access(range(ETCD_PORT, ETCD_PORT + plinth.nodes), plinth.directory / "tls/ca.pem", clients)
        asyncio.run(access.enable_authentication())
        yield access


@contextlib.contextmanager
def etcd_store(executable: Path, work: Path, authority: Authority, size: int) -> Iterator[Access]:
    settings = [
        f"cert-file={authority.issue('member')}",
        f"key-file={authority.holders_key}",
        f"trusted-ca-file={authority.certificate}",
        "client-cert-auth",
    ]
    flags = [f"--{side}{setting}" for side in ("", "peer-") for setting in settings]

    with contextlib.ExitStack() as stack:
        for index in range(size):
            member = RealEtcd(executable, work / f"etcd-{index}", index, size, scheme="https")
            stack.enter_context(running(member.command(*flags), member.directory.with_suffix(".log")))

        access = Access(range(PORT, PORT + size), authority.certificate, authority)
        asyncio.run(access.enable_authentication())
        yield access
