"""Saves a snapshot of several gigabytes beside writers, with default parameters, and restores it in a real etcd.

Each transaction overwrites a key, deletes a second and creates a third, anywhere in the key space. The restored etcd
must have exactly the transactions up to the snapshot's revision. The trial needs six times the data's size in TMPDIR.
"""

import argparse
import asyncio
import itertools
import random
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from harness import CheckError, Cluster, etcd, real_etcd, require
from harness.etcd_client import Channel
from harness.grpc import Endpoint
from harness.processes import memory_bytes
from harness.protobuf import encode
from harness.real_etcd import RealEtcd
from harness.tasks import cancel_on_sigterm, for_each

PORT = 22379
PREFIX = b"data/"
WRITERS = 4
# By default the writers then replace 0.8 MB a second, about half of what `history_bytes` holds for `history_ms`.
PAUSE_SECONDS = 0.1
# The limit on the gateway's growth during the snapshot, whatever the size of the data.
GROWTH_BYTES = 256 << 20
NOISE = random.Random(0).randbytes(4 << 20)


class Model:
    """The loaded keys, and the writers' changes to them."""

    def __init__(self, total_bytes: int, value_bytes: int) -> None:
        self.value_bytes, self.count = value_bytes, total_bytes // value_bytes
        self.batch = max(1, min(100, 1_000_000 // value_bytes))
        self.loaded: dict[bytes, int] = {}  # each key's revision
        self.changes: list[tuple[int, bytes, int | None]] = []  # revision, key, and the value's generation

    @staticmethod
    def key(number: int) -> bytes:
        return b"%s%010d" % (PREFIX, number)

    def value(self, key: bytes, generation: int) -> bytes:
        start = hash((key, generation)) % (len(NOISE) - self.value_bytes)
        return NOISE[start : start + self.value_bytes]

    def at(self, revision: int) -> dict[bytes, tuple[int, int]]:
        """Returns the revision and the generation of each key."""
        rows = {key: (loaded, 0) for key, loaded in self.loaded.items()}
        for changed, key, generation in sorted(change for change in self.changes if change[0] <= revision):
            if generation is None:
                rows.pop(key, None)
            else:
                rows[key] = changed, generation
        return rows


async def load(model: Model, channel: Channel) -> None:
    async def put(first: int, _client: int) -> None:
        keys = [model.key(number) for number in range(first, min(first + model.batch, model.count))]
        request = etcd.txn(puts=(etcd.put(key, model.value(key, 0)) for key in keys))
        model.loaded |= dict.fromkeys(keys, etcd.revision(await channel.call(etcd.TXN, request, seconds=300)))

    # A snapshot is sorted by revision, so revisions must not follow the order of keys.
    batches = range(0, model.count, model.batch)
    await for_each(random.sample(batches, len(batches)), WRITERS, put)


async def write(model: Model, channel: Channel, ending: asyncio.Event) -> float:
    """Returns the longest time that a commit took. None is retried, because the model must know every revision."""
    longest = 0.0
    generations = itertools.count(1)
    while not ending.is_set():
        generation = next(generations)
        changed, deleted, neighbour = map(model.key, random.sample(range(model.count), 3))
        written = changed, neighbour + b"+"
        puts = [etcd.put(key, model.value(key, generation)) for key in written]

        began = time.monotonic()
        async with asyncio.timeout(60):
            connection = await channel.connection()
            revision = etcd.revision(await connection.call(etcd.TXN, etcd.txn(puts=puts, deletes=[etcd.span(deleted)])))
        longest = max(longest, time.monotonic() - began)

        model.changes += [(revision, key, generation) for key in written]
        model.changes.append((revision, deleted, None))
        await asyncio.sleep(PAUSE_SECONDS)
    return longest


async def save(cluster: Cluster, model: Model, channel: Channel, tools: RealEtcd, file: Path) -> None:
    # The first gateway has served nothing so far, so its peak is that of the snapshot.
    gateways = [
        pid for pid in cluster.find_processes(["gateway"]) if "node-1" in Path(f"/proc/{pid}/cmdline").read_text()
    ]
    require(len(gateways) == 1, f"node-1 has the gateways {gateways}")
    before = memory_bytes(gateways[0], "VmRSS")

    ending = asyncio.Event()
    writers = asyncio.gather(*(write(model, channel, ending) for _ in range(WRITERS)))
    while len(model.changes) < 100 and not writers.done():
        await asyncio.sleep(0.1)
    began = time.monotonic()
    try:
        await asyncio.to_thread(tools.ctl, "--endpoints", f"127.0.0.1:{PORT}", "snapshot", "save", file)
    finally:
        ending.set()
    seconds, longest = time.monotonic() - began, max(await writers)

    peak = memory_bytes(gateways[0], "VmHWM")
    print(f"saved {file.stat().st_size / 1e9:.2f} GB in {seconds:.0f} s")
    print(f"the writers made {len(model.changes) // 3} commits, of which the slowest took {longest:.2f} s")
    print(f"the gateway had {before >> 20} MiB before, and at most {peak >> 20} MiB")
    require(peak, "the gateway has exited")
    require(peak - before <= GROWTH_BYTES, f"the gateway grew by more than {GROWTH_BYTES >> 20} MiB")


async def compare(model: Model, channel: Channel) -> None:
    # etcd starts one revision above the snapshot's version.
    total = etcd.RangeResponse(await channel.call(etcd.RANGE, etcd.count_only(PREFIX)))
    revision = total.revision - 1
    changed = [change[0] for change in model.changes]
    require(min(changed) <= revision < max(changed), "the snapshot's revision is not among the writers' commits")

    expected = model.at(revision)
    require(total.count == len(expected), f"etcd has {total.count} keys instead of {len(expected)}")

    # etcd counts the whole range for each page, so read short ranges instead.
    for first in range(0, model.count, 100):
        request = encode((1, model.key(first)), (2, model.key(first + 100)))
        for row in map(etcd.KeyValue, etcd.RangeResponse(await channel.call(etcd.RANGE, request)).kvs):
            require(row.key in expected, f"{row.key!r} did not exist at revision {revision}")
            mod_revision, generation = expected.pop(row.key)
            require(
                row.mod_revision == mod_revision, f"{row.key!r} has revision {row.mod_revision}, not {mod_revision}"
            )
            require(row.value == model.value(row.key, generation), f"{row.key!r} has the wrong value")
    require(not expected, f"etcd lacks {len(expected)} keys")

    await channel.call(etcd.PUT, etcd.put(b"restored", b"1"))
    print(f"etcd has all {total.count} keys of revision {revision}, and accepts writes")


async def trial(arguments: argparse.Namespace, work: Path) -> None:
    cancel_on_sigterm()
    model = Model(int(arguments.gigabytes * 1e9), arguments.value_bytes)
    cluster = Cluster(arguments.plinth, work / "plinth", etcd_port=PORT)
    restored, file = RealEtcd(arguments.etcd, work / "etcd"), work / "snapshot.db"

    with cluster.detached("--memory=2GiB"), closing(Channel(Endpoint(PORT + 1))) as channel:
        began = time.monotonic()
        await load(model, channel)
        print(f"loaded {model.count} keys in {time.monotonic() - began:.0f} s")
        try:
            await save(cluster, model, channel, restored, file)
        finally:
            # These explain a slow or failed commit, and the cluster is about to be deleted.
            print(*(cluster.attempt(report).stdout for report in ("slow", "events")), sep="\n")

    restored.restore(file)
    quota = f"--quota-backend-bytes={file.stat().st_size + (2 << 30)}"
    with restored.up(quota, seconds=900), closing(Channel(Endpoint(real_etcd.PORT))) as channel:
        await compare(model, channel)


def main() -> None:
    parser = argparse.ArgumentParser("large_snapshot", description=__doc__)
    parser.add_argument("plinth", type=Path, help="the executable")
    parser.add_argument("--etcd", type=Path, default=Path("target/tools/bin/etcd"), help="etcd, with etcdctl beside it")
    parser.add_argument("--gigabytes", type=float, default=5)
    parser.add_argument("--value-bytes", type=int, default=10_000)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        try:
            asyncio.run(trial(arguments, Path(directory)))
        except CheckError as error:
            sys.exit(f"FAIL: {error}")
    print("PASS")


if __name__ == "__main__":
    main()
