"""The faults, the nodes that they afflict, and Plinth's targets."""

import asyncio
import dataclasses
import itertools
import math
import multiprocessing
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from . import bursts
from .figures import Targets
from .machines import NODES, Machines, sent_by, sent_to
from .systems import ENDPOINTS, System

T = TypeVar("T")

# The nodes of Raft's leader and of Plinth's director, and the one with neither. An epoch needs only the director's.
ROLES = "leader", "director", "third"
ROLE_NAMES = dict(zip(ROLES, ["Raft's leader", "the director's node", "the third node"], strict=True))
# Each node's share of a processor beside a burst. One Python process can overload nodes this small.
SMALL_NODE = 0.2
# The seconds between two uses of the lock. On small nodes, frequent ones would take a large share of the capacity.
LOCK_PAUSE, SMALL_NODE_LOCK_PAUSE = 0.05, 0.5


@dataclass
class Stage:
    """What a scenario acts on, and what it finds beyond the ledger's figures."""

    machines: Machines
    system: System
    victims: list[int]
    entry: int  # the ledger's node, which is no victim
    seconds: float
    capacity: float = 0
    goodput: float | None = None
    lock_gap: float | None = None
    notes: list[str] = field(default_factory=list)
    _pool: ProcessPoolExecutor | None = None

    async def in_other_process(self, burst: Callable[..., Coroutine[None, None, T]], *arguments: object) -> T:
        self._pool = self._pool or ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        return await asyncio.wrap_future(self._pool.submit(bursts.run, burst, *arguments))

    async def beside_locks(self, load: Callable[[], Coroutine[None, None, T]], pause: float = LOCK_PAUSE) -> T:
        # Plinth's puts and renewals need no storage. A lock does, so only its gap shows that a storage is busy.
        result, self.lock_gap = await bursts.beside_locks(ENDPOINTS[self.entry], load, pause)
        self.notes.append(f"locks at most {self.lock_gap:.2f} s apart")
        return result

    async def drop_packets(self, *matches: str) -> None:
        await asyncio.to_thread(self.machines.drop_packets, *matches)


Action = Callable[[Stage], Awaitable[None]]


async def nothing(_: Stage) -> None:
    pass


async def kill(stage: Stage) -> None:
    stage.machines.kill(stage.victims[0])


async def freeze(stage: Stage) -> None:
    stage.machines.freeze(stage.victims[0])


async def deafen(stage: Stage) -> None:
    await stage.drop_packets(sent_to(stage.victims[0]))


async def isolate(stage: Stage) -> None:
    await stage.drop_packets(sent_by(stage.victims[0]), sent_to(stage.victims[0]))


async def cut(stage: Stage) -> None:
    await stage.drop_packets(*(f"{sent_by(a)} {sent_to(b)}" for a, b in itertools.permutations(stage.victims)))


async def starve(stage: Stage) -> None:
    stage.machines.limit_processor(stage.victims[0], 0.03)


async def drop_large_packets(stage: Stage) -> None:
    await stage.drop_packets(f"{sent_to(stage.victims[0])} meta length > 1400")


async def flap(stage: Stage) -> None:
    # The node is up for long enough to be given its roles again.
    (node,) = stage.victims
    for cycle in range(max(1, round(stage.seconds / 9))):
        if cycle:
            await asyncio.sleep(8)
        stage.machines.kill(node)
        await asyncio.sleep(1)
        stage.machines.start(node, stage.system.command(node))


async def flap_link(stage: Stage) -> None:
    for cycle in range(max(1, round(stage.seconds / 5))):
        if cycle:
            await asyncio.sleep(3)
        await isolate(stage)
        await asyncio.sleep(2)
        await stage.drop_packets()


async def shrink_nodes(stage: Stage) -> None:
    for node in NODES:
        stage.machines.limit_processor(node, SMALL_NODE, period_ms=20)


async def measure_capacity(stage: Stage) -> None:
    await shrink_nodes(stage)
    stage.capacity = await stage.in_other_process(bursts.capacity, ENDPOINTS)


async def overload(stage: Stage) -> None:
    load = partial(stage.in_other_process, bursts.overload, ENDPOINTS, stage.capacity, stage.seconds)
    rate = await stage.beside_locks(load, SMALL_NODE_LOCK_PAUSE)
    stage.goodput = rate / stage.capacity
    stage.notes.append(f"capacity {stage.capacity:.0f} Txns/s")


async def put_greedily(stage: Stage) -> None:
    load = partial(stage.in_other_process, bursts.greedy_puts, ENDPOINTS[stage.entry], stage.seconds)
    rate = await stage.beside_locks(load, SMALL_NODE_LOCK_PAUSE)
    stage.notes.append(f"{rate:.1f} large puts/s")


async def fill_prefix(stage: Stage) -> None:
    await bursts.fill_prefix(ENDPOINTS[stage.entry])


async def delete_prefix(stage: Stage) -> None:
    seconds = await stage.beside_locks(partial(bursts.delete_prefix, ENDPOINTS[stage.entry]))
    stage.notes.append(f"deleted in {seconds:.2f} s")


async def leave_watches_unread(stage: Stage) -> None:
    load = partial(stage.in_other_process, bursts.unread_watchers, ENDPOINTS[stage.entry], stage.seconds)
    megabytes = await stage.beside_locks(load)
    stage.notes.append(f"{megabytes:.0f} MB written for the watchers")


@dataclass(frozen=True)
class Scenario:
    description: str  # for the manual; each {} stands for a victim
    fault: Action  # The measurement lasts `seconds`, or until this returns if that is later.
    seconds: float
    targets: Targets
    victims: tuple[str, ...] = ()  # by their roles
    prepare: Action = nothing
    puts_per_second: int = 50
    value_bytes: int = 100
    # With a share of a processor for each node, the row measures only Plinth's start, for at most `seconds`.
    start_share: float | None = None
    has_tls: bool = False  # between the services, in such a row


RETURN_PAUSE = 0.25
UNNOTICED = Targets(pause=0.1, recoveries=0, slowdown=1.5, return_pause=RETURN_PAUSE)


def on_each(name: str, scenario: Scenario, victims: int = 1, elsewhere: Targets = UNNOTICED) -> dict[str, Scenario]:
    """Returns a row for each choice of victims. The scenario's own targets apply if the director is among them."""
    rows = {}
    for roles in itertools.combinations(ROLES, victims):
        targets = scenario.targets if "director" in roles else elsewhere
        description = scenario.description.format(*(ROLE_NAMES[role] for role in roles))
        row = dataclasses.replace(scenario, description=description, victims=roles, targets=targets)
        rows["-".join([name, *roles])] = row
    return rows


SILENCE = Targets(pause=0.8, return_pause=RETURN_PAUSE)
ONE_PAUSE = Targets(pause=1.5, pauses=1, return_pause=RETURN_PAUSE)
# A node that keeps failing is on probation for minutes, so no row awaits its return.
FLAPPING = Targets(recoveries=3)
UNNOTICED_FLAPPING = dataclasses.replace(UNNOTICED, return_pause=math.inf)
BUSY = Targets(recoveries=0, renewal_gap=2)
UNDISTURBED = dataclasses.replace(BUSY, pause=2, lock_gap=2)
SLOW_START = Scenario(
    "each node starts with 4 % of a processor", nothing, 180, Targets(first_commit=120), start_share=0.04
)

# Plinth first reconsiders a bad node after 5 s, so a fault lasts long enough for a second recovery to show.
SCENARIOS = {
    "healthy": Scenario("none", nothing, 4, Targets(recoveries=0)),
    **on_each("kill", Scenario("{} is killed", kill, 8, Targets(pause=0.3, return_pause=RETURN_PAUSE))),
    **on_each("freeze", Scenario("{} freezes", freeze, 8, SILENCE)),
    **on_each("deaf", Scenario("{} receives nothing", deafen, 8, SILENCE)),
    **on_each("isolated", Scenario("{} is cut off", isolate, 8, SILENCE)),
    **on_each("cut", Scenario("{} cannot reach {}", cut, 8, SILENCE), victims=2),
    **on_each("starved", Scenario("{} has 3 % of a processor", starve, 15, ONE_PAUSE)),
    **on_each("mtu", Scenario("{} loses large packets", drop_large_packets, 15, ONE_PAUSE, value_bytes=2000)),
    # Each return of a restarted log begins an epoch, whose director may then be on the flapping node.
    **on_each("flap", Scenario("{} is killed every 9 s", flap, 60, FLAPPING), elsewhere=FLAPPING),
    **on_each(
        "link-flaps",
        Scenario("{} is cut off for 2 s in every 5 s", flap_link, 60, FLAPPING),
        elsewhere=UNNOTICED_FLAPPING,
    ),
    # A queue that never refuses anything completes its requests in time for the first 7.5 s.
    "overload": Scenario(
        "three times the capacity, on small nodes",
        overload,
        16,
        dataclasses.replace(BUSY, goodput=0.7),
        prepare=measure_capacity,
        puts_per_second=10,
    ),
    "greedy-puts": Scenario(
        "32 puts of 1 MB in flight, on small nodes", put_greedily, 10, BUSY, prepare=shrink_nodes, puts_per_second=10
    ),
    "large-deletion": Scenario("one call deletes 100,000 keys", delete_prefix, 12, UNDISTURBED, prepare=fill_prefix),
    # Plinth closes a connection whose socket has been full for 30 s, and the row includes that moment.
    "unread-watchers": Scenario("200 watches are never read", leave_watches_unread, 40, UNDISTURBED),
    "slow-start": SLOW_START,
    "slow-start-tls": dataclasses.replace(SLOW_START, description="the same with TLS", has_tls=True),
}
