"""Moves a protected etcd with Patroni to Plinth and back, as docs/etcd/migration.md and compatibility.md describe.

Only the hosts in Patroni's file change, and PostgreSQL keeps running. With snapshots, Patroni is paused and stopped for
each move. With `plinth follow`, it restarts once to read its new hosts, and runs through the switch.
"""

import json
import secrets
import threading
from pathlib import Path
from typing import Any
from urllib.parse import quote

from harness import CheckError, request, require, wait_for
from harness.background import beside

from .patroni import PREFIX, SCOPE, Patroni
from .stores import EtcdStore, PlinthStore, Store
from .tools import TIMEOUT_SECONDS, Etcdctl, Login, attempt

ROOT = Login("root", secrets.token_hex(8))
PATRONI = Login("patroni", secrets.token_hex(8))
ROLE = "databases"
FOREIGN_KEY = "/payroll/total"


def protect(store: Store) -> None:
    for command in (
        f"put {FOREIGN_KEY} 1",
        f"user add {ROOT.user}:{ROOT.password}",
        f"user grant-role {ROOT.user} root",
        f"role add {ROLE}",
        f"role grant-permission {ROLE} --prefix readwrite {PREFIX}",
        f"user add {PATRONI.user}:{PATRONI.password}",
        f"user grant-role {PATRONI.user} {ROLE}",
        "auth enable",
    ):
        Etcdctl(store.urls).run(*command.split())


def require_refusal(etcdctl: Etcdctl, arguments: list[str], reason: str) -> None:
    """Waits for a refusal with this reason. The store may be unavailable at first, but must never serve the request."""
    call = f"`{' '.join(map(str, etcdctl.command(*arguments)[1:]))}`"

    def is_refused() -> bool:
        result = attempt(etcdctl.command(*arguments))
        require(result.returncode != 0, f"{call} succeeded, but must fail with '{reason}'")
        is_unavailable = "no leader" in result.stderr or "deadline exceeded" in result.stderr
        require(reason in result.stderr or is_unavailable, f"{call} must fail with '{reason}': {result.stderr}")
        return reason in result.stderr

    wait_for(f"{call} fails with '{reason}'", is_refused, TIMEOUT_SECONDS)


def check_protection(store: Store) -> None:
    own_key = f"{PREFIX}{SCOPE}/config"
    for url in store.urls:
        require_refusal(Etcdctl([url]), ["get", own_key], "user name is empty")
        require_refusal(Etcdctl([url]), ["put", own_key, "{}"], "user name is empty")
    for port in store.http_ports:
        status = request(port, "GET", f"/v1/keys/{quote(own_key, safe='')}").status
        require(status == 401, f"an anonymous read through the HTTP API returned {status}")

    require_refusal(Etcdctl(store.urls, PATRONI), ["get", FOREIGN_KEY], "permission denied")
    require_refusal(Etcdctl(store.urls, Login(PATRONI.user, ROOT.password)), ["get", own_key], "authentication failed")


def contents(store: Store) -> dict[str, Any]:
    """Returns the users, roles and keys that a move must keep. Keys with a lease may expire while Patroni is down."""
    root = Etcdctl(store.urls[:1], ROOT)
    return {
        "users": root.json("user", "list").get("users"),
        "Patroni's roles": root.json("user", "get", PATRONI.user).get("roles"),
        "permissions": root.json("role", "get", ROLE).get("perm"),
        "keys": [row for row in root.json("get", "/", "--prefix").get("kvs", []) if not row.get("lease")],
    }


def check_arrival(store: Store, departed: dict[str, Any]) -> None:
    check_protection(store)
    for name, value in contents(store).items():
        require(value and value == departed[name], f"the move changed the {name} from {departed[name]} to {value}")


def check_patroni(patroni: Patroni, store: Store, setting: int) -> None:
    patroni.write(Etcdctl(store.urls, PATRONI), setting)
    patroni.await_setting(setting)
    patroni.probe()


def depart(store: Store, snapshot: Path) -> dict[str, Any]:
    Etcdctl(store.urls[:1], ROOT).run("snapshot", "save", snapshot)
    return contents(store)


def move(plinth: Store, work: Path) -> None:
    patroni = Patroni(work, PATRONI)
    first, restored = EtcdStore(work / "etcd"), EtcdStore(work / "etcd-restored")
    outward, homeward = work / "etcd.db", work / "plinth.db"

    with patroni.postgresql_lifetime():
        with first.up():
            protect(first)
            with patroni.agent(first.urls):
                check_protection(first)
                check_patroni(patroni, first, 1)
                patroni.patronictl("pause", "--wait")
            departed = depart(first, outward)
        print("ok: on etcd")

        with plinth.up(outward):
            check_arrival(plinth, departed)
            with patroni.agent(plinth.urls):
                patroni.patronictl("resume", "--wait")
                check_patroni(patroni, plinth, 2)
                patroni.patronictl("pause", "--wait")
            departed = depart(plinth, homeward)
        print("ok: on Plinth")

        with restored.up(homeward):
            check_arrival(restored, departed)
            with patroni.agent(restored.urls):
                patroni.patronictl("resume", "--wait")
                check_patroni(patroni, restored, 3)
        print("ok: back on etcd")


class Writes:
    """Rows in PostgreSQL and keys in the store. None is repeated, and none may fail."""

    def __init__(self, patroni: Patroni, store: Store) -> None:
        self._patroni, self._etcdctl = patroni, Etcdctl(store.urls, PATRONI)
        self.count = 0
        patroni.sql("CREATE TABLE ledger (number integer)")

    def run(self, ending: threading.Event) -> None:
        while not ending.wait(0.05):
            self._etcdctl.run("put", f"{PREFIX}ledger/{self.count}", "")
            self._patroni.sql(f"INSERT INTO ledger VALUES ({self.count})")
            self._patroni.probe()
            self.count += 1

    def check(self) -> None:
        rows = self._etcdctl.json("get", f"{PREFIX}ledger/", "--prefix").get("kvs", [])
        versions = [row["version"] for row in rows]
        require(versions == [1] * self.count, f"{self.count} keys were written once, but the versions are {versions}")
        require(self._patroni.sql("SELECT count(*) FROM ledger") == str(self.count), "PostgreSQL has lost rows")


def promote(plinth: PlinthStore) -> None:
    """Repeats the switch while it is refused for Patroni's earlier writes and lease at etcd, and for nothing else."""

    def has_switched() -> bool:
        try:
            print(plinth.run("promote", "--yes"), end="")
        except CheckError as error:
            if "etcd directly" not in str(error):
                raise
            return False
        return True

    wait_for("the switch succeeds", has_switched, TIMEOUT_SECONDS, interval=1)


def follow(plinth: Store, work: Path) -> None:
    if not isinstance(plinth, PlinthStore):
        raise CheckError("only Plinth can follow an etcd")
    patroni, first, password = Patroni(work, PATRONI), EtcdStore(work / "etcd"), work / "password"
    password.write_text(ROOT.password)
    source = [f"--from-etcd={','.join(first.urls)}", f"--etcd-user={ROOT.user}", f"--etcd-password-file={password}"]

    with patroni.postgresql_lifetime(), plinth.up(), first.up():
        protect(first)
        with patroni.agent(first.urls):
            check_patroni(patroni, first, 1)
            plinth.run("follow", *source)
            plinth.run("compare", *source)
            patroni.patronictl("pause", "--wait")
        print("ok: following")

        # The leader's key must keep its create revision and its lease during this block.
        with patroni.agent(plinth.urls):
            patroni.patronictl("resume", "--wait")
            check_patroni(patroni, plinth, 2)
            print("ok: forwarded")

            writes = Writes(patroni, plinth)
            with beside(writes.run) as raise_errors:

                def await_writes() -> None:
                    wanted = writes.count + 3

                    def has_written() -> bool:
                        raise_errors()
                        return writes.count >= wanted

                    wait_for("the writes continue", has_written, TIMEOUT_SECONDS)

                await_writes()
                promote(plinth)
                await_writes()
                changes = json.loads(plinth.run("follow", "--json"))["etcd"]["direct_writes"]
                require(not changes, f"etcd has changed after the switch: {changes}")

                first.stop(0)
                check_patroni(patroni, plinth, 3)
            writes.check()
            check_protection(plinth)
        print("ok: on Plinth")
