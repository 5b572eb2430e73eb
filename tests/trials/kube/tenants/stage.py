"""A store with all its tenants, and the measurement of one phase on it."""

import asyncio
import contextlib
import json
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass, field
from functools import partial

from harness.background import beside

from ..processes import Plinth, check
from . import noisy
from .access import Access
from .real import ControllerManager, RealTenant
from .results import Figures, Row, Tally

# As the manual recommends, but with fewer bytes and watches, so that one tenant meets each limit within seconds.
LIMITS = {"rate": 500, "bytes": 5_000_000, "storage": 50_000_000, "watches": 2000}


@dataclass
class Stage:
    access: Access
    plinth: Plinth | None  # None on etcd
    is_limited: bool
    seconds: float
    controlled: RealTenant  # has the controller manager
    restored: RealTenant
    moved: RealTenant
    controller_manager: ControllerManager
    take_imitated: Callable[[], Tally]
    noisy_process: Executor
    row: Row = field(default_factory=Row)  # of the current phase

    def run(self, phase: Callable[["Stage"], None]) -> Row:
        """Runs a phase. If it fails, the row has the cause and the figures so far."""
        self.row = Row()
        try:
            self.controller_manager.ensure_leading()
            phase(self)
            self.row.is_lease_kept = self.controller_manager.keeps_lease()
            self.row.tally.add_faults(self.take_imitated(), "imitated, after the measurement")
        except Exception as error:
            self.row.failure = f"{type(error).__name__}: {error}"
            traceback.print_exc()
        return self.row

    @contextlib.contextmanager
    def measuring(self, apart: RealTenant | None = None) -> Iterator[None]:
        """Measures all tenants but one during a block, and for the rest of the phase's time."""
        tally = self.row.tally
        real = [tenant for tenant in (self.controlled, self.restored, self.moved) if tenant is not apart]
        probed = {tenant: Tally() for tenant in real if tenant.access is self.access}

        tally.add_faults(self.take_imitated(), "imitated, before the measurement")
        began = time.monotonic()
        try:
            with beside(*(partial(tenant.probe, own) for tenant, own in probed.items())):
                yield
                time.sleep(max(0, began + self.seconds - time.monotonic()))
        finally:
            self.row.seconds = time.monotonic() - began
            imitated = self.take_imitated()
            tally.updates, tally.events, tally.lateness = imitated.updates, imitated.events, imitated.lateness
            tally.processor_seconds = imitated.processor_seconds
            tally.add_faults(imitated, "imitated")
            for tenant, own in probed.items():
                tally.api_requests += own.api_requests
                tally.add_faults(own, f"the API server of {tenant.user}")

    @contextlib.contextmanager
    def misbehaving(self, misbehaviour: noisy.Misbehaviour, apart: RealTenant | None = None) -> Iterator[noisy.Counts]:
        """Measures a block that begins with a misbehaviour. The counts are filled in at its end."""
        asyncio.run(self.access.await_served(noisy.USER))
        before, counts = self.usage(noisy.USER), noisy.Counts()

        with self.measuring(apart):
            running = self.noisy_process.submit(noisy.run, misbehaviour, self.access, self.seconds)
            try:
                yield counts
            finally:
                outcomes, processor_seconds = running.result()

        counts.update(outcomes)
        self.row.facts |= {"noisy": dict(counts), "noisy_cores": round(processor_seconds / self.seconds, 2)}
        if after := self.usage(noisy.USER):
            self.row.facts |= {name: after[name] - before[name] for name in ("waited_ms", "refusals", "quota_refusals")}

    def misbehave(self, misbehaviour: noisy.Misbehaviour) -> noisy.Counts:
        with self.misbehaving(misbehaviour) as counts:
            return counts

    def administer(self, *arguments: str) -> str:
        assert self.plinth, "etcd skips the phases that need Plinth's commands"
        return self.plinth.run(*arguments)

    def usage(self, user: str) -> Figures:
        """Returns a user's row of `plinth users usage`, or nothing on etcd."""
        if not self.plinth:
            return {}
        report = json.loads(self.administer("users", "usage", "--json"))
        check(not report["missing"], "every gateway reports the usage", report["missing"])
        rows: dict[str, Figures] = {row["name"]: row for row in report["users"]}
        return rows[user]
