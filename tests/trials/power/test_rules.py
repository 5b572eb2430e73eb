"""What a disk may keep, and what a cluster may hold after that. `make test-power` begins with these."""

import random
import tempfile
import unittest
from collections import Counter
from pathlib import Path

from . import repair
from .check import wrong
from .lag import Lag
from .trace import BLOCK, EVENT, FLUSH, Loss, Trace
from .workload import Change, Range


def block(letter: str) -> bytes:
    return letter.encode() * BLOCK


class States(unittest.TestCase):
    """A disk of three blocks that hold `a`. Block 0 becomes b, c and d, with a flush after b; block 1 becomes e, and
    block 2, at the very end, f."""

    # The block, and what it held before.
    written = ((0, "a"), (FLUSH, ""), (0, "b"), (1, "a"), (0, "c"), (FLUSH, ""), (2, "a"))
    end = ("d", "e", "f")

    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        path = Path(directory.name) / "trace"
        path.write_bytes(b"".join(EVENT.pack(at, 10**9 * time) for time, (at, _) in enumerate(self.written)))
        Path(f"{path}.blocks").write_bytes(b"".join(block(held) for _, held in self.written if held))
        self.trace = Trace(path)
        self.addCleanup(self.trace.close)

    def left(self, moment: int, loss: Loss) -> set[str]:
        """All that the disk may hold after a cut right after an event."""
        found = set()
        for seed in range(200):
            state = self.trace.cut(moment, loss, random.Random(seed))[0]
            held = [self.trace.held(state[at]) if at in state else block(self.end[at]) for at in range(3)]
            found.add("".join(chr(content[0]) for content in held))
        return found

    def test_what_was_flushed_stays_and_anything_later_may_go(self) -> None:
        self.assertEqual(self.left(4, Loss("all", 1)), {"dea"})
        self.assertEqual(self.left(4, Loss("flushed", 0)), {"baa"})
        self.assertEqual(self.left(4, Loss("some", 0.5)), {"baa", "bea", "caa", "cea", "daa", "dea"})

    def test_a_flush_leaves_nothing_to_lose(self) -> None:
        self.assertEqual(self.left(1, Loss("some", 0)), {"baa"})
        self.assertEqual(self.left(5, Loss("some", 0)), {"dea"})

    def test_moments_are_between_two_events(self) -> None:
        self.assertEqual(list(self.trace.moments(1, 4)), [1, 2, 3])
        # Of the last event it is not known how long nothing followed.
        self.assertEqual(list(self.trace.moments(5, 100)), [5])
        self.assertEqual(self.trace.cut_time(3), 4)


class Contents(unittest.TestCase):
    def setUp(self) -> None:
        changes = [
            Change(["p/x/a", "p/x/b"], "1", sent=1, acknowledged=2),
            Change(["p/x/a"], "2", sent=3, acknowledged=4),
            Change(["p/x/a", "p/x/b"], None, sent=5, acknowledged=6),
        ]
        self.ranges = [Range("p/x/", {"p/x/old": "0"}, changes)]
        self.old, self.first = {"p/x/old": "0"}, {"p/x/old": "0", "p/x/a": "1", "p/x/b": "1"}

    def wrong(self, rows: dict[str, str], cut: float) -> bool:
        return bool(wrong(rows, self.ranges, cut))

    def test_what_was_acknowledged_is_there_and_what_was_under_way_may_be(self) -> None:
        second = self.first | {"p/x/a": "2"}
        self.assertFalse(self.wrong(self.old, 0.5) or self.wrong(self.old, 1.5) or self.wrong(self.first, 1.5))
        self.assertFalse(self.wrong(self.first, 2.5) or self.wrong(self.first, 3.5) or self.wrong(second, 3.5))
        # The range that is cleared ends before b.
        self.assertFalse(self.wrong(self.old | {"p/x/b": "1"}, 7))

    def test_anything_else_is_wrong(self) -> None:
        self.assertTrue(self.wrong(self.first, 0.5), "written before it was asked for")
        self.assertTrue(self.wrong(self.old, 2.5), "lost")
        self.assertTrue(self.wrong({"p/x/old": "0", "p/x/a": "1"}, 1.5), "half of a transaction")
        self.assertTrue(self.wrong(self.old | {"p/y/a": "1"}, 0.5), "written by nobody")


class LaggingLog(unittest.TestCase):
    """A client writes a, b and c. The log is frozen before b, and resumes before c is acknowledged."""

    def setUp(self) -> None:
        changes = [Change([f"p/x/{key}"], key, sent, sent + 1) for key, sent in (("a", 1), ("b", 3), ("c", 5))]
        self.ranges = [Range("p/x/", {}, changes)]
        self.lag = Lag("log-1@node-2", frozen=2.5, resumed=5.5)

    def wrong(self, keys: str, cut: float) -> list[str]:
        return wrong({f"p/x/{key}": key for key in keys}, self.ranges, cut)

    def test_a_commit_that_the_log_has_missed_must_survive(self) -> None:
        # The log's own end is all that a recovery from the lowest end, or from that log alone, would keep.
        self.assertEqual(self.lag.missed(self.ranges, 4.5), 1)
        self.assertEqual(self.wrong("a", 4.5), ["p/x/b is missing"])
        self.assertFalse(self.wrong("ab", 4.5))

    def test_catching_up_must_leave_no_gap(self) -> None:
        self.assertTrue(self.wrong("ac", 5.75))
        self.assertEqual(self.wrong("ac", 7), ["p/x/b is missing"])
        self.assertFalse(self.wrong("abc", 7))

    def test_a_commit_in_flight_may_go_with_the_only_disk_that_has_it(self) -> None:
        self.assertFalse(self.wrong("a", 3.5) or self.wrong("ab", 3.5))

    def test_only_requests_within_the_freeze_count_as_missed(self) -> None:
        self.assertEqual([self.lag.missed(self.ranges, cut) for cut in (3.5, 4.5, 7)], [0, 1, 1])

    def test_any_one_disk_may_be_lost_but_mostly_one_with_the_missed_commits(self) -> None:
        dice, nodes = random.Random(1), ["node-1", "node-2", "node-3"]
        lost = Counter(self.lag.choose_lost_node(nodes, dice) for _ in range(1000))
        self.assertEqual(set(lost), {None, *nodes})
        self.assertLess(2 * lost["node-2"], min(lost["node-1"], lost["node-3"]))


class Damage(unittest.TestCase):
    nodes = ("node-1", "node-2", "node-3")

    def test_every_node_is_damaged_and_every_value_keeps_a_copy(self) -> None:
        for seed in range(100):
            damage = repair.choose_damage(self.nodes, random.Random(seed))
            self.assertEqual({node for node, _ in damage}, set(self.nodes))
            self.assertLess(max(Counter(number for _, number in damage).values()), len(self.nodes))

    def test_a_flipped_copy_is_missing_until_a_file_of_its_node_has_it_again(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        content = b"\0\1".join(repair.value(number).encode() for number in range(3))
        files = [directory / node / "storage-1/store/1.data" for node in self.nodes]
        for path in files:
            path.parent.mkdir(parents=True)
            path.write_bytes(content)
        copies = [(node, number) for node in self.nodes for number in range(3)]

        damage = {("node-1", 0), ("node-2", 0), ("node-2", 2)}
        repair.flip_bytes(directory, damage, random.Random(1))
        flipped = [sum(old != new for old, new in zip(content, path.read_bytes(), strict=True)) for path in files]
        self.assertEqual(flipped, [1, 2, 0])
        self.assertEqual(repair.missing(directory, copies), damage)

        files[1].with_name("2.data").write_text(repair.value(0))
        self.assertEqual(repair.missing(directory, copies), damage - {("node-2", 0)})


if __name__ == "__main__":
    unittest.main()
