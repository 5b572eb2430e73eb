"""Many connections with a watch and a lease each survive the restart of their gateway. Run it under tools/isolate.

All clients know only the first of three nodes, which have 1 GiB each and default parameters. First its gateway is
killed, and then the whole node is stopped and started. Meanwhile the watched keys are written through another node.
No event may be lost or repeated, and no lease may be lost.
"""

import argparse
import asyncio
import gc
import itertools
import os
import resource
import signal
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from harness import CheckError, Cluster, Nodes, etcd, require
from harness.etcd_client import LEASED_PREFIX, Channel, Client
from harness.grpc import Endpoint
from harness.processes import memory_bytes
from harness.tasks import cancel_on_sigterm, for_each

ETCD_PORT = 22379
NODE_MEMORY = 1 << 30
RESTARTED_NODE, WRITING_NODE = 0, 1
STARTING_CLIENTS = 200
TXN_KEYS = 50
WRITE_INTERVAL_SECONDS = 0.1
STEP_SECONDS = 120
SPARE_FILES = 100


class Trial:
    def __init__(self, nodes: Nodes, count: int, ttl: int) -> None:
        self._nodes = nodes
        self._clients = [Client(number, Channel(Endpoint(ETCD_PORT + RESTARTED_NODE)), ttl) for number in range(count)]
        # The other half has no events during a restart, and so resumes from much older revisions.
        self._busy_clients = self._clients[::2]
        self._writer = Channel(Endpoint(ETCD_PORT + WRITING_NODE))
        self._acknowledged: dict[Client, set[int]] = {client: set() for client in self._clients}

    async def run(self) -> None:
        cancel_on_sigterm()
        async with asyncio.TaskGroup() as tasks:
            try:
                await self._connect(tasks)
                await self._survive("SIGKILL of the gateway", self._kill_gateway, tasks)
                await self._survive("restart of the node", self._restart_node, tasks)
            finally:
                self._writer.close()
                for client in self._clients:
                    client.stop()

        events = sum(len(client.revisions) for client in self._clients)
        print(f"all {events} events arrived once and in order, and all {len(self._clients)} leases are alive")

    async def _connect(self, tasks: asyncio.TaskGroup) -> None:
        print(f"{len(self._clients)} clients connect; the idle gateway has {self._gateway_memory('VmRSS')}")
        began = time.monotonic()
        tasks.create_task(for_each(self._clients, STARTING_CLIENTS, lambda client, _: client.start(tasks)))
        await self._await_all("have a watch and a lease", began, lambda it: it.watching_since and it.renewed_at)

        await self._write(self._busy_clients)
        self._check_memory()

    async def _survive(self, name: str, restart: Callable[[], Awaitable[float]], tasks: asyncio.TaskGroup) -> None:
        """`restart` returns a time at which the old gateway was gone."""
        print(name)
        writing = tasks.create_task(self._keep_writing())
        began = time.monotonic()
        gone_at = await restart()
        await self._await_all("watch again", began, lambda it: it.watching_since > gone_at)
        writing.cancel()
        await self._await_all("have caught up", began, self._has_all_events)

        # A last event on every watch shows that it works, and would follow any repeated one.
        await self._write(self._clients)
        await self._await_all("have received a new event", began, self._has_all_events)

        await self._await_all("have made their next renewal", began, lambda it: it.renewed_at > it.watching_since)
        count = etcd.RangeResponse(await self._writer.call(etcd.RANGE, etcd.count_only(LEASED_PREFIX))).count
        require(count == len(self._clients), f"only {count} of {len(self._clients)} leased keys are left")

        await asyncio.to_thread(self._nodes.await_ready)
        self._check_memory()

    async def _kill_gateway(self) -> float:
        """The foreman starts the next gateway."""
        os.kill(self._gateway(), signal.SIGKILL)
        gone_at = time.monotonic()
        await self._write(self._busy_clients)
        return gone_at

    async def _restart_node(self) -> float:
        await asyncio.to_thread(self._nodes.stop, RESTARTED_NODE)
        gone_at = time.monotonic()
        await self._write(self._busy_clients)
        self._nodes.start(RESTARTED_NODE)
        return gone_at

    async def _write(self, clients: list[Client]) -> None:
        async def commit(batch: list[Client], _: int) -> None:
            request = etcd.txn(puts=[etcd.put(client.watched_key, os.urandom(100)) for client in batch])
            revision = etcd.revision(await self._writer.call(etcd.TXN, request))
            for client in batch:
                self._acknowledged[client].add(revision)

        await for_each(batches(clients), 8, commit)

    async def _keep_writing(self) -> None:
        for batch in itertools.cycle(batches(self._busy_clients)):
            await self._write(batch)
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)

    def _has_all_events(self, client: Client) -> bool:
        return self._acknowledged[client].issubset(client.revisions)

    async def _await_all(self, state: str, began: float, probe: Callable[[Client], object]) -> None:
        deadline, waiting = time.monotonic() + STEP_SECONDS, self._clients
        while waiting := [client for client in waiting if not probe(client)]:
            failure = f"only {len(self._clients) - len(waiting)} clients {state} after {STEP_SECONDS} s"
            require(time.monotonic() < deadline, failure)
            await asyncio.sleep(0.1)
        print(f"  {time.monotonic() - began:5.1f} s: all clients {state}")

    def _gateway(self) -> int:
        pids = self._nodes.cluster.find_processes(["gateway"]).keys() & self._nodes.pids(RESTARTED_NODE)
        require(len(pids) == 1, f"expected one gateway on the node, but found the processes {pids}")
        return pids.pop()

    def _gateway_memory(self, figure: str) -> str:
        return f"{memory_bytes(self._gateway(), figure) >> 20} MiB"

    def _check_memory(self) -> None:
        now, peak = self._gateway_memory("VmRSS"), self._gateway_memory("VmHWM")
        node = self._nodes.memory(RESTARTED_NODE)
        print(f"  the gateway has {now}, with a peak of {peak}; its node has {node >> 20} MiB without the page cache")
        require(node <= NODE_MEMORY, f"the node exceeds its {NODE_MEMORY >> 20} MiB")


def batches(clients: list[Client]) -> list[list[Client]]:
    return [clients[first : first + TXN_KEYS] for first in range(0, len(clients), TXN_KEYS)]


def main() -> int:
    parser = argparse.ArgumentParser("connections", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("--connections", type=int, default=10_000)
    parser.add_argument("--ttl", type=int, default=60, help="seconds; the default is that of the Go client's sessions")
    arguments = parser.parse_args()

    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    if not 0 < arguments.connections <= files - SPARE_FILES:
        parser.error(f"--connections must be from 1 to {files - SPARE_FILES}; for more, raise `ulimit -Hn`")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    # Frequent collections of so many live objects would pause all clients.
    gc.set_threshold(100_000)

    status = 0
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(arguments.plinth, Path(directory) / "plinth", etcd_port=ETCD_PORT)
        # The trial measures the gateway alone, and gives it all open files.
        nodes = Nodes(cluster, f"--memory={NODE_MEMORY}", "--one-process=false")
        try:
            with nodes.up():
                asyncio.run(Trial(nodes, arguments.connections, arguments.ttl).run())
            print("PASS")
        except* (CheckError, OSError) as errors:
            print(f"FAIL: {errors.exceptions[0]}")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
