"""The users of a store, and their client certificates. They are added and removed with Kamaji's calls."""

import asyncio
import contextlib
import ssl
import time
from dataclasses import dataclass
from pathlib import Path

from harness import etcd
from harness.authority import Authority
from harness.etcd_client import Channel
from harness.grpc import CallError, Endpoint
from harness.protobuf import encode

from ..processes import check

ROOT = "root"
AUTH = "/etcdserverpb.Auth/"
READ_WRITE = 2
RETRY_SECONDS = 0.2
# Longer than the 30 s for which a user can be delayed for its earlier traffic.
INSIST_SECONDS = 60


def prefix_of(user: str) -> bytes:
    return f"/{user}/".encode()


@dataclass(frozen=True)
class Access:
    """How clients reach a store. It can be sent to another process."""

    ports: range
    servers_authority: Path
    clients: Authority

    @property
    def urls(self) -> list[str]:
        return [f"https://127.0.0.1:{port}" for port in self.ports]

    def endpoints(self, user: str) -> list[Endpoint]:
        context = ssl.create_default_context(cafile=self.servers_authority)
        context.load_cert_chain(self.clients.issue(user), self.clients.holders_key)
        context.set_alpn_protocols(["h2"])
        return [Endpoint(port, tls=context) for port in self.ports]

    def channel(self, user: str) -> contextlib.closing[Channel]:
        return contextlib.closing(Channel(*self.endpoints(user)))

    def call(self, user: str, method: str, request: bytes) -> bytes:
        async def call() -> bytes:
            with self.channel(user) as channel:
                return await channel.call(method, request, INSIST_SECONDS)

        return asyncio.run(call())

    async def await_served(self, user: str) -> None:
        """Waits until every node runs, knows the user, and no longer delays it for its earlier traffic."""
        for endpoint in self.endpoints(user):
            with contextlib.closing(Channel(endpoint)) as channel:
                await insist(channel, etcd.RANGE, etcd.span(prefix_of(user) + b"absent"))

    async def enable_authentication(self) -> None:
        await self.await_served(ROOT)
        with self.channel(ROOT) as root:
            await root.call(AUTH + "UserAdd", without_password(ROOT))
            await root.call(AUTH + "UserGrantRole", encode((1, b"root"), (2, b"root")))
            await root.call(AUTH + "AuthEnable", b"")

    async def add_tenants(self, *users: str) -> None:
        with self.channel(ROOT) as root:
            for user in users:
                self.clients.issue(user)
                name, prefix = user.encode(), prefix_of(user)
                permission = encode((1, READ_WRITE), (2, prefix), (3, prefix[:-1] + b"0"))
                await root.call(AUTH + "UserAdd", without_password(user))
                await root.call(AUTH + "RoleAdd", encode((1, name)))
                await root.call(AUTH + "RoleGrantPermission", encode((1, name), (2, permission)))
                await root.call(AUTH + "UserGrantRole", encode((1, name), (2, name)))
        await self.await_served(users[-1])

    async def remove_tenant(self, user: str) -> None:
        with self.channel(ROOT) as root:
            await root.call(AUTH + "RoleDelete", encode((1, user.encode())))
            await root.call(etcd.DELETE, etcd.span(prefix_of(user)))
            await root.call(AUTH + "UserDelete", encode((1, user.encode())))

    def count_keys(self, user: str) -> int:
        return etcd.RangeResponse(self.call(ROOT, etcd.RANGE, etcd.count_only(prefix_of(user)))).count

    def is_refused(self, user: str) -> bool:
        try:
            self.call(user, etcd.RANGE, etcd.count_only(prefix_of(user)))
        except CallError as error:
            return "permission denied" in str(error)
        return False


def without_password(user: str) -> bytes:
    return encode((1, user.encode()), (3, encode((1, True))))


async def insist(channel: Channel, method: str, request: bytes) -> bytes:
    """Repeats a call until it succeeds, whatever the reason for a refusal."""
    deadline = time.monotonic() + INSIST_SECONDS
    while True:
        try:
            return await channel.call(method, request, INSIST_SECONDS)
        except CallError as error:
            check(time.monotonic() < deadline, f"{method} succeeds within {INSIST_SECONDS} s", error)
        await asyncio.sleep(RETRY_SECONDS)
