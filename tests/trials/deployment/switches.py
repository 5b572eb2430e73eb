"""The steps of the trial `standby`, as the manual gives them to the operator of two releases."""

import asyncio
import contextlib
import time

from harness import CheckError, require, wait_for
from harness.etcd_client import RETRY_SECONDS, Channel
from harness.grpc import Connection
from harness.sites import NO_RESPONSE, is_refusal_of_standby

from .load import LEDGER_PREFIX, WRITE_INTERVAL_SECONDS, Ledger
from .release import TIMEOUT_SECONDS, Release

# The writes through a load balancer before a switch begins, and again after it has ended.
WRITES_AROUND_SWITCH = 20


def create_standby(primary: Release, standby: Release, ledger: Ledger) -> None:
    dry_run = "restore", "--prefix=ledger/", "--overwrite", "--dry-run"
    wait_for("the backup is restorable", lambda: primary.plinth(*dry_run), interval=1, ignoring=(CheckError,))

    standby.install(standbyOf=primary.backup_url)
    require_following(primary, standby, ledger)

    standby.restart_in_turn()
    require_following(primary, standby, ledger)


def switch(old: Release, new: Release, ledger: Ledger) -> None:
    """A planned switch loses no write and restarts no pod. The hooks of both releases work in their new roles."""
    before = [it.container_ids(it.replicas) for it in (old, new)]
    asyncio.run(promote_while_writing(old, new, ledger))
    asyncio.run(ledger.verify(new.endpoints()))
    require_following(new, old, ledger)

    for release in (old, new):
        release.upgrade()
        release.test()
    require([it.container_ids(it.replicas) for it in (old, new)] == before, "a switch has restarted a pod")
    require_following(new, old, ledger)


def rebuild_standby(primary: Release, former_primary: Release, ledger: Ledger) -> None:
    """With `standbyOf`, a former primary that loses all volumes returns as a standby."""
    former_primary.upgrade(standbyOf=primary.backup_url)
    with former_primary.requiring_closed():
        former_primary.lose_all_volumes()
        former_primary.found()
    require_following(primary, former_primary, ledger)


def fail_over(old: Release, new: Release, ledger: Ledger) -> None:
    """A primary that was down during a forced promotion returns fenced, and follows once it is demoted."""
    with old.paused():
        print(new.plinth("promote", "--force"))
        asyncio.run(ledger.fill(new.endpoints()))

    require_refusing(old)
    require("primary_replaced" in findings(old), f"the old primary reports only {findings(old)}")
    old.plinth("demote")
    require_following(new, old, ledger)


def rebuild_primary(primary: Release) -> None:
    """With `standbyOf`, a primary that loses all volumes returns as a standby of its own backup."""
    with primary.requiring_closed():
        primary.lose_all_volumes()
        primary.found()
    require_refusing(primary)

    wait_for("the standby has loaded", lambda: primary.status()["standby"]["state"] == "following", interval=1)
    print(primary.plinth("promote", "--force"))
    primary.plinth("backup", "detach", "--old-primary")


async def promote_while_writing(old: Release, new: Release, ledger: Ledger) -> None:
    longest_write = 0.0

    async def write() -> None:
        nonlocal longest_write
        began = time.monotonic()
        await ledger.write(balancer)
        longest_write = max(longest_write, time.monotonic() - began)
        await asyncio.sleep(WRITE_INTERVAL_SECONDS)

    with contextlib.closing(Balancer(old, new)) as balancer:
        for _ in range(WRITES_AROUND_SWITCH):
            await write()

        promotion = asyncio.create_task(asyncio.to_thread(new.plinth, "promote"))
        while not promotion.done():
            await write()
        print(promotion.result())

        for _ in range(WRITES_AROUND_SWITCH):
            await write()
    print(f"  the switch has delayed a write by {longest_write:.2f} s")


class Balancer(Channel):
    """Sends each attempt of a call to the release whose Service passes `/primary`."""

    def __init__(self, *releases: Release) -> None:
        super().__init__()
        self._channels = {release: Channel(*release.endpoints()) for release in releases}

    async def connection(self) -> Connection:
        while True:
            for release, channel in self._channels.items():
                if await asyncio.to_thread(is_primary, release):
                    return await channel.connection()
            await asyncio.sleep(RETRY_SECONDS)

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()


def is_primary(release: Release) -> bool:
    try:
        return release.request("GET", "/primary").status == 200
    except NO_RESPONSE:
        return False


def require_following(primary: Release, standby: Release, ledger: Ledger) -> None:
    """The standby gets a new write, serves the primary's user, and refuses writes. Neither cluster has a finding."""

    async def write() -> None:
        with contextlib.closing(Channel(*primary.endpoints())) as channel:
            await ledger.write(channel)

    def has_ledger() -> bool:
        path = f"/v1/keys?prefix={LEDGER_PREFIX.decode()}&count=true&consistency=stale"
        return int(standby.request("GET", path).require_success().json()["count"]) == len(ledger)

    asyncio.run(write())
    wait_for(f"{standby.name} has all keys", has_ledger, TIMEOUT_SECONDS, interval=1, ignoring=NO_RESPONSE)
    require_refusing(standby)
    require(is_primary(primary), f"{primary.name} does not pass /primary")
    wait_for("neither cluster has a finding", lambda: not findings(primary) | findings(standby), interval=1)
    print(f"  {standby.name} follows {primary.name} ({time.strftime('%T', time.gmtime())} UTC)")


def require_refusing(standby: Release) -> None:
    response = standby.request("PUT", f"/v1/keys/{LEDGER_PREFIX.decode()}refused", "value")
    require(is_refusal_of_standby(response), f"a write at {standby.name} has returned {response}")
    require(not is_primary(standby), f"{standby.name} passes /primary")


def findings(release: Release) -> set[str]:
    # A shortage of processors describes the machine of the trials.
    return {it["kind"] for it in release.status().get("findings", [])} - {"cpu_starved"}
