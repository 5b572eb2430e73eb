"""Clients that write, and what may be there of it after a power cut.

Each client has a range of its own, and sends one request after another: single keys, five keys that must stay equal,
new keys, cleared ranges; values of 10 bytes to 50 kB. So after a cut a range is as it was after the last request that
was acknowledged before, or after the one that was under way. Nothing else may be there.
"""

import contextlib
import http.client
import json
import math
import random
import threading
import time
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass, field

from .cluster import Cluster, Connection, ask

CLIENTS = 5
EQUAL_KEYS = 5
LARGEST = 50_000
PREFIX, END = "p/", "p0"

State = dict[str, str]


@dataclass
class Change:
    """Keys that are set to a value, or a range that is cleared where there is none."""

    keys: list[str]
    value: str | None
    sent: float
    acknowledged: float = math.inf

    def apply(self, state: State) -> State:
        if self.value is not None:
            return state | dict.fromkeys(self.keys, self.value)
        start, end = self.keys
        return {key: value for key, value in state.items() if not start <= key < end}


@dataclass
class Range:
    """The keys of one client: what was there, and what it has done since."""

    prefix: str
    before: State = field(default_factory=dict)
    changes: list[Change] = field(default_factory=list)

    def states(self, cut: float) -> Iterator[State]:
        """What may be there after a power cut at this time."""
        state = self.before
        for change in self.changes:
            if change.sent >= cut:
                break
            if change.acknowledged >= cut:
                # Nothing is sent before the last request is answered, so this is the last one.
                yield state
            state = change.apply(state)
        yield state

    def clear(self, cluster: Cluster) -> None:
        """Has nothing be there."""
        start, end = self.prefix, f"{self.prefix[:-1]}0"
        change = Change([start, end], None, time.monotonic())
        self.changes.append(change)
        query = urllib.parse.urlencode({"from": start, "to": end})
        status, answer = cluster.request("DELETE", f"/v1/keys?{query}")
        if status < 300:
            change.acknowledged = time.monotonic()
        elif answer["outcome"] == "not_committed":
            self.changes.pop()


@dataclass(frozen=True)
class Mix:
    """The weight of each kind of request, and their size and pace."""

    smallest: int  # bytes of a value
    put: float = 4
    equal: float = 3
    append: float = 4
    clear: float = 0.4
    interval: float = 0  # the least seconds from one request of a client to its next


class Client:
    """Writes to ranges of its own until it is told to stop."""

    def __init__(self, name: str, mix: Mix, dice: random.Random) -> None:
        self.name, self.mix, self.dice = name, mix, dice
        self.ranges: list[Range] = []
        self.appended = 0

    def run(self, cluster: Cluster, stop: threading.Event) -> None:
        while not stop.is_set():
            # A request whose outcome is not known may still take effect, so nothing follows it in its range.
            self.appended = 0
            self.ranges.append(Range(f"{PREFIX}{self.name}.{len(self.ranges)}/"))
            connection = cluster.connect()
            try:
                while not stop.is_set():
                    due = time.monotonic() + self.mix.interval
                    if not self.write(connection, self.ranges[-1]):
                        break
                    stop.wait(max(0, due - time.monotonic()))
            except (OSError, http.client.HTTPException):
                stop.wait(0.1)
            finally:
                connection.close()

    def write(self, connection: Connection, own: Range) -> bool:
        """Sends a request. Answers whether its outcome is known."""
        (method, path, body), change = self.next(own)
        own.changes.append(change)
        status, answer = ask(connection, method, path, body)
        if status < 300:
            change.acknowledged = time.monotonic()
            return True
        if answer["outcome"] == "not_committed":
            own.changes.pop()
            return True
        return False

    def next(self, own: Range) -> tuple[tuple[str, str, str | None], Change]:
        """A request, and the change that it makes."""
        weights = [self.mix.put, self.mix.equal, self.mix.append, self.mix.clear]
        kind = self.dice.choices(["put", "equal", "append", "clear"], weights)[0]
        if kind == "clear":
            last = max(0, self.appended - self.dice.randrange(5))
            start, end = f"{own.prefix}a", f"{own.prefix}a/{last:06}"
            query = urllib.parse.urlencode({"from": start, "to": end})
            return ("DELETE", f"/v1/keys?{query}", None), Change([start, end], None, time.monotonic())
        value = self.value(f"{own.prefix}{len(own.changes)}:")
        if kind == "equal":
            group = self.dice.randrange(3)
            keys = [f"{own.prefix}m{group}/{number}" for number in range(EQUAL_KEYS)]
            mutations = [{"set": {"key": key, "value": value}} for key in keys]
            body = json.dumps({"mutations": mutations})
            return ("POST", "/v1/transactions", body), Change(keys, value, time.monotonic())
        if kind == "append":
            key = f"{own.prefix}a/{self.appended:06}"
            self.appended += 1
        else:
            key = f"{own.prefix}k{self.dice.randrange(12):02}"
        path = f"/v1/keys/{urllib.parse.quote(key, safe='')}"
        return ("PUT", path, value), Change([key], value, time.monotonic())

    def value(self, head: str) -> str:
        """One that is like no other, as short and as long ones alike."""
        size = int(math.exp(self.dice.uniform(math.log(self.mix.smallest), math.log(LARGEST))))
        filler = f"{self.dice.getrandbits(64):016x}" * (size // 16 + 1)
        return (head + filler)[: max(size, len(head))]


@contextlib.contextmanager
def loading(cluster: Cluster, name: str, mix: Mix, dice: random.Random) -> Iterator[list[Range]]:
    """Has clients write during a block. Afterwards, the list has what each has done."""
    stop = threading.Event()
    clients = [Client(f"{name}.{number}", mix, random.Random(dice.random())) for number in range(CLIENTS)]
    threads = [threading.Thread(target=client.run, args=(cluster, stop)) for client in clients]
    for thread in threads:
        thread.start()

    ranges: list[Range] = []
    try:
        yield ranges
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    ranges.extend(own for client in clients for own in client.ranges)


def load(cluster: Cluster, name: str, seconds: float, dice: random.Random) -> list[Range]:
    """Has clients write for so long. Answers what each has done."""
    with loading(cluster, name, Mix(smallest=dice.choice([10, 10, 1_000, 20_000])), dice) as ranges:
        time.sleep(seconds)
    return ranges
