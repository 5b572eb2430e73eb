"""What was written to a disk, and what the disk may hold after a power cut at any moment of it."""

import os
import random
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

BLOCK = 4096
EVENT = struct.Struct("=QQ")
FLUSH = 2**64 - 1


@dataclass(frozen=True)
class Loss:
    """What a disk loses of the blocks that were written since its last flush."""

    kind: str
    kept: float  # the chance that a block is the newest; else it is any that it was since the flush

    @classmethod
    def choose(cls, dice: random.Random) -> Self:
        kind = dice.choices(["some", "flushed", "all"], [6, 1, 2])[0]
        kept = {"some": dice.choice([0.05, 0.3, 0.5, 0.7, 0.95]), "flushed": 0.0, "all": 1.0}
        return cls(kind, kept[kind])


@dataclass(frozen=True)
class Event:
    """A block that was written, with the place in the trace of what it held before; or a flush."""

    block: int
    time: float
    place: int


class Trace:
    """Everything that was written to an image between two times at which nobody used it."""

    def __init__(self, path: Path) -> None:
        self.events: list[Event] = []
        place = 0
        for block, nanoseconds in EVENT.iter_unpack(path.read_bytes()):
            self.events.append(Event(block, nanoseconds / 1e9, place))
            place += block != FLUSH
        self.blocks = os.open(f"{path}.blocks", os.O_RDONLY)

    def close(self) -> None:
        os.close(self.blocks)

    def held(self, place: int) -> bytes:
        return os.pread(self.blocks, BLOCK, place * BLOCK)

    def moments(self, start: float, end: float) -> range:
        """The events after which the power may be cut, if that is to be between these times."""
        inside = [index for index, event in enumerate(self.events[:-1]) if start <= event.time < end]
        return range(inside[0], inside[-1] + 1) if inside else range(0)

    def cut_time(self, moment: int) -> float:
        """The latest time at which the disk may have lost its power after this event and before the next."""
        return self.events[moment + 1].time

    def since_flush(self, moment: int) -> int:
        """How many blocks were written since the last flush before a moment."""
        return sum(1 for _ in self.backwards(moment))

    def beginning(self) -> dict[int, int]:
        """Where the trace has what each block held before everything."""
        return self.after(-1)

    def after(self, moment: int) -> dict[int, int]:
        """Where the trace has what each block held right after an event, if it was written later."""
        places: dict[int, int] = {}
        for event in self.events[moment + 1 :]:
            if event.block != FLUSH:
                places.setdefault(event.block, event.place)
        return places

    def unflushed(self, moment: int) -> dict[int, list[int]]:
        """Where the trace has all that the blocks held since the last flush before a moment, the newest excepted."""
        versions: dict[int, list[int]] = {}
        for event in self.backwards(moment):
            versions.setdefault(event.block, []).append(event.place)
        return versions

    def backwards(self, moment: int) -> Iterator[Event]:
        for index in range(moment, -1, -1):
            if self.events[index].block == FLUSH:
                return
            yield self.events[index]

    def cut(self, moment: int, loss: Loss, dice: random.Random) -> tuple[dict[int, int], int, int]:
        """What a disk that loses its power after an event may hold, as far as it is not what it held at the end; how
        many blocks are not the newest, and of how many."""
        state, lost = self.after(moment), 0
        versions = self.unflushed(moment)
        for block, places in sorted(versions.items()):
            if dice.random() >= loss.kept:
                # They go back in time, so the last one is what the flush has seen.
                state[block] = places[-1] if loss.kind == "flushed" else dice.choice(places)
                lost += 1
        return state, lost, len(versions)
