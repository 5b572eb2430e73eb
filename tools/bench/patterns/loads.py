"""The patterns. The report quotes their docstrings, and N in a row's name stands for its size."""

import asyncio
import contextlib
import itertools
import random
import statistics
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

from harness import etcd, require
from harness.etcd import DELETE, LOCK, PUT, RANGE, RENEW, REVOKE, TXN, UNLOCK, exists, put, span, swap, txn
from harness.grpc import TIMEOUT_SECONDS, CallError
from harness.tasks import for_each

from .row import DEFAULT_TARGET, Row
from .session import Session
from .watches import Watches

VALUE = random.Random(0).randbytes(100)
# Plinth validates Txns optimistically, where etcd applies them in order.
HOT_TXN_TARGET = 4
HOT_VALUE_TARGET = 3
EVENT_DELAY_TARGET = 1


def names(prefix: bytes, count: int) -> list[bytes]:
    return [b"%sobject-%07d" % (prefix, number) for number in range(count)]


async def heartbeat(session: Session) -> None:
    """The control: Kubernetes' node leases. Each client swaps its own keys, and three API servers watch them all."""
    prefix, value = b"/registry/leases/", random.randbytes(500)
    idle_keys = deque(names(prefix, 1000))
    revisions: dict[bytes, int] = {}

    async def renew(client: int) -> None:
        key = idle_keys.popleft()
        try:
            response = await session.call(TXN, swap(key, revisions.get(key, 0), value), client)
        finally:
            idle_keys.append(key)
        require(etcd.has_succeeded(response), "an uncontended swap failed")
        revisions[key] = etcd.revision(response)

    async with (
        Watches(session, [prefix] * 3, prev_kv=True) as watches,
        session.measure("swap of own key, watched; N clients", 200) as row,
    ):
        await session.repeat(row, 200, renew)
        await watches.collect(row, 3 * row.done)


async def beside_writers(session: Session, name: str, repeated_put: bytes, method: str, request: bytes) -> None:
    """Makes one call while 20 clients repeat a Put. Only that call can count as failed: a Revoke ends the Puts."""
    is_done = False

    async def write(client: int) -> None:
        with contextlib.suppress(CallError):
            while not is_done:
                await session.call(PUT, repeated_put, client)
                row.done += 1

    async with session.measure(name, 20) as row:
        writers = asyncio.gather(*map(write, range(20)))
        await asyncio.sleep(session.seconds / 2)

        began = time.monotonic()
        await row.attempt(session.call(method, request))
        row.note = f"took {(time.monotonic() - began) * 1000:.0f} ms"

        is_done = True
        await writers


async def hot(session: Session) -> None:
    """Many writers of one key."""
    plain = put(b"hot", VALUE)
    guarded = txn([exists(b"hot")], puts=[plain])
    by_value = txn([etcd.value_differs(b"hot", b"none")], puts=[plain])
    for name, method, request, target in [
        ("Put", PUT, plain, DEFAULT_TARGET),
        ("Put with prev_kv", PUT, put(b"hot", VALUE, prev_kv=True), DEFAULT_TARGET),
        ("Txn, compare holds", TXN, guarded, HOT_TXN_TARGET),
        ("Txn, compare of the value holds", TXN, by_value, HOT_VALUE_TARGET),
    ]:
        for clients in 20, 200:
            await session.timed(f"{name}; N clients", clients, clients, partial(session.call, method, request), target)

    revisions: dict[int, int] = {}
    wins: list[bool] = []

    async def contend(client: int) -> None:
        response = await session.call(TXN, swap(b"hot", revisions.get(client, 0), VALUE), client)
        wins.append(etcd.has_succeeded(response))
        revisions[client] = etcd.revision(response) if wins[-1] else etcd.conflicting_revision(response)

    for clients in 20, 200:
        wins.clear()
        row = await session.timed("attempt to swap; N clients", clients, clients, contend)
        row.note = f"{sum(wins)} won"

    await beside_writers(session, "Put, beside one such Txn; N clients", plain, TXN, guarded)


async def events(session: Session) -> None:
    """Many keys with one lease, as Kubernetes writes Events, and the end of that lease."""

    async def create(key: bytes, client: int) -> None:
        await row.attempt(session.call(TXN, swap(key, 0, VALUE, lease), client))

    for count in map(session.scaled, (1000, 10_000)):
        lease, keys = await session.grant(), names(b"/registry/events/", count)
        async with session.measure("create with one lease; N keys", count) as row:
            await for_each(keys, 64, create)
        async with session.measure("Revoke; N keys", count) as row:
            await row.attempt(session.call(REVOKE, etcd.lease_request(lease)))

    lease = await session.grant()
    name = "leased Put, beside one Revoke; N clients"
    await beside_writers(session, name, put(b"leased", VALUE, lease), REVOKE, etcd.lease_request(lease))


async def renew_once(session: Session, name: str, leases: list[int], clients: int, seconds: float) -> None:
    """Renews each lease once, evenly over a time, on a stream for each client."""
    responses: asyncio.Queue[bytes | CallError] = asyncio.Queue()
    connections = itertools.cycle(await session.lasting_connections(min(clients, 30)))
    streams = [(it, it.open(RENEW, responses.put_nowait)) for it in itertools.islice(connections, clients)]
    await session.settle()

    async with session.measure(name, len(leases)) as row, asyncio.timeout(TIMEOUT_SECONDS):
        began = time.monotonic()
        for sent, (lease, (connection, stream)) in enumerate(zip(leases, itertools.cycle(streams))):
            if (pause := began + seconds * sent / len(leases) - time.monotonic()) > 0:
                await asyncio.sleep(pause)
            connection.send(stream, etcd.lease_request(lease))

        while missing := len(leases) - int(row.done) - row.failed:
            response = await responses.get()
            if isinstance(response, CallError):
                row.fail(str(response), missing if clients == 1 else 1)
            elif etcd.renewed_ttl(response):
                row.done += 1
            else:
                row.fail("a lease has expired")


async def keepalive(session: Session) -> None:
    """Leases are renewed all at once by one client, and then by a client each, evenly over two seconds."""
    leases: list[int] = []

    async def grant(*_: int) -> None:
        leases.append(await session.grant(300))

    for count in map(session.scaled, (500, 5000)):
        await for_each(range(count - len(leases)), 200, grant)
        await renew_once(session, "renewal, one stream; N leases", leases, clients=1, seconds=0)
        await renew_once(session, "renewal, a stream each; N leases", leases, clients=count, seconds=2)


async def read_pages(session: Session, prefix: bytes, count: int, revision: int | None, first_client: int) -> None:
    """Lists keys at one revision. As with etcd's Go client, each page goes to the next member."""
    start, seen = prefix, 0
    for client in itertools.count(first_client):
        page = etcd.RangeResponse(await session.call(RANGE, etcd.page(prefix, 500, start, revision), client))
        require(page.count == count - seen, f"a page counts {page.count} keys instead of {count - seen}")
        seen += len(page.kvs)
        if not page.has_more:
            break
        start, revision = etcd.KeyValue(page.kvs[-1]).key + b"\0", revision or page.revision

    require(seen == count, f"a list has {seen} of {count} keys")


async def ranges(session: Session) -> None:
    """Counts, first keys and paged lists."""

    async def read(request: bytes, client: int) -> None:
        counted = etcd.RangeResponse(await session.call(RANGE, request, client)).count
        require(counted == count, f"a Range counts {counted} keys instead of {count}")

    prefix = b"/registry/secrets/"
    for stored, count in itertools.pairwise(map(session.scaled, (0, 20_000, 200_000))):
        await session.fill(names(prefix, count)[stored:])
        await session.timed("limit=1; N keys", count, 1, partial(read, etcd.page(prefix, 1)))
        await session.timed("count_only; N keys", count, 1, partial(read, etcd.count_only(prefix)))
        await session.timed("list in pages of 500; N keys", count, 1, partial(read_pages, session, prefix, count, None))

    prefix, count = b"/registry/pods/", session.scaled(20_000)
    await session.fill(names(prefix, count), 1500)
    await session.timed("limit=1, values of 1.5 kB; N keys", count, 1, partial(read, etcd.page(prefix, 1)))


async def past(session: Session) -> None:
    """A paged list whose keys have been overwritten, in random order, since its revision."""
    prefix, count = b"/registry/leases/", session.scaled(10_000)
    keys = names(prefix, count)
    await session.fill(keys)
    read_old_list = partial(read_pages, session, prefix, count, await session.new_revision())

    for changes in 1, 2, 3, 4:
        await session.fill(random.sample(keys, count), batch=20)
        if changes in (1, 4):
            await session.timed(f"list of {count:,} keys; N changes each", changes, 1, read_old_list)


async def catch_up(session: Session, name: str, keys: list[bytes], start: int, changes: int) -> None:
    """Opens watches at an old revision. An operation is one watch with all its changes."""
    for count in map(session.scaled, (100, 1000)):
        async with (
            session.measure(f"{name}; N watches", count) as row,
            Watches(session, keys[:count], start) as watches,
        ):
            await watches.collect(row, count * changes)
            row.done = watches.events / changes


async def resume(session: Session) -> None:
    """Watches of a key each resume 20,000 changes back. The larger changes exceed Plinth's 32 MiB in memory."""
    changes = session.scaled(20)
    for size in 100, 1000:
        keys, start = names(b"node/%d/" % size, 1000), await session.new_revision()
        await session.fill(keys * changes, size)
        await catch_up(session, f"own key, values of {size} bytes", keys, start, changes)


async def shards(session: Session) -> None:
    """Watches resume with their keys in eight shards, or on a quiet prefix that spans eight more."""
    keys, quiet, changes = names(b"node/", 1000), names(b"wide/", 16), session.scaled(20)
    await session.servers.split(keys[125::125] + quiet[2::2])
    start = await session.new_revision()
    await session.fill(quiet + keys * changes)

    await catch_up(session, "own key", keys, start, changes)
    await catch_up(session, "prefix over 8 shards", [b"wide/"] * 1000, start, len(quiet))


async def fanout(session: Session) -> None:
    """One key with many watchers. An operation is a Put with all its events."""

    async def write(client: int) -> None:
        wanted = watches.events + count
        await session.call(PUT, put(b"config", VALUE), client)
        await watches.collect(row, wanted)

    for count in map(session.scaled, (100, 1000)):
        async with Watches(session, [b"config"] * count) as watches:
            await session.settle()
            async with session.measure("Put; N watchers", count) as row:
                await session.repeat(row, 1, write)


async def lock(session: Session) -> None:
    """Clients take one lock in turn."""
    leases = await asyncio.gather(*(session.grant() for _ in range(100)))

    async def take(client: int) -> None:
        response = await session.call(LOCK, etcd.lock(b"lock", leases[client]), client)
        await session.call(UNLOCK, etcd.unlock(response), client)

    for count in 10, 100:
        await session.timed("Lock and Unlock; N waiters", count, count, take)


async def wide(session: Session) -> None:
    """A Txn of 128 operations, from four clients with their own keys."""
    width, clients, lease = 128, 4, await session.grant()

    async def measure(name: str, build: Callable[[list[bytes]], bytes]) -> None:
        requests = [build(names(b"wide/%d/" % client, width)) for client in range(clients)]
        await session.timed(f"Txn of N {name}", width, clients, lambda it: session.call(TXN, requests[it], it))

    await measure("puts", lambda keys: txn(puts=[put(key, VALUE) for key in keys]))
    await measure("compares and puts", lambda keys: txn(map(exists, keys), puts=[put(key, VALUE) for key in keys]))
    await measure("gets", lambda keys: txn(gets=map(span, keys)))
    await measure("puts with prev_kv", lambda keys: txn(puts=[put(key, VALUE, prev_kv=True) for key in keys]))
    await measure("puts with a lease", lambda keys: txn(puts=[put(key, VALUE, lease) for key in keys]))

    # A key can be deleted only once, so this row has a fixed number of Txns.
    count = session.scaled(40)
    doomed = names(b"doomed/", count * width)
    deletions = (txn(deletes=map(span, doomed[first::count])) for first in range(count))
    await session.fill(doomed)
    async with session.measure("Txn of N deletes", width) as row:
        await for_each(deletions, clients, lambda request, client: row.attempt(session.call(TXN, request, client)))


async def delete(session: Session) -> None:
    """A prefix is deleted under a watcher, which must get an event for each key."""
    for count in map(session.scaled, (5000, 50_000)):
        prefix = b"/registry/jobs/%d/" % count
        await session.fill(names(prefix, count))
        async with Watches(session, [prefix]) as watches, session.measure("DeleteRange; N keys", count) as row:
            await row.attempt(session.call(DELETE, span(prefix)))
            await watches.collect(row, count * row.done)


async def lone(session: Session) -> None:
    """A write to a quiet cluster, and the time from its sending until its event."""
    response_delays, event_delays = [], []
    async with Watches(session, [b"lone"]) as watches, session.measure("Put with its event", 1) as row:
        for _ in range(session.scaled(100)):
            await asyncio.sleep(0.02)
            began = time.monotonic()
            await row.attempt(session.call(PUT, put(b"lone", VALUE)))
            response_delays.append(time.monotonic() - began)

            await watches.collect(row, row.done)
            if watches.last_arrival > began:
                event_delays.append(watches.last_arrival - began)

    require(event_delays, f"no event has arrived: {row.first_error}")
    session.rows["median delay of the event (not CPU)", 1] = Row(
        EVENT_DELAY_TARGET,
        cost=statistics.median(event_delays) * 1e6,
        note=f"response after {statistics.median(response_delays) * 1e6:.0f} µs",
    )


PATTERNS: dict[str, Callable[[Session], Awaitable[None]]] = {
    pattern.__name__: pattern
    for pattern in (heartbeat, hot, events, keepalive, ranges, past, resume, shards, fanout, lock, wide, delete, lone)
}
