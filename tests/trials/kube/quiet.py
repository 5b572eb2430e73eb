"""The trial `quiet`: clients whose keys do not change outlast the history, a rolling restart and a full disk.

No client is restarted, and none may list its keys again.
"""

import argparse
import contextlib
import itertools
import json
import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

from harness import Nodes, request, running

from .control_plane import ControlPlane
from .disks import full, memory_disk
from .processes import Plinth, check, eventually, get_json

CONFIG_MAPS = "/api/v1/namespaces/quiet/configmaps"
# Feeds leave a storage when it stops, so most of them end up at the node that restarted first.
FULL_NODE = 0
WRITING_NODE = 1
WRITING_PORT = Plinth.gateway_port + WRITING_NODE
# Each quiet prefix has a busy neighbour, whose changes must not be taken for its own.
BUSY_PREFIXES = itertools.cycle(["/registry/busy/", "errands/", "notes/", "work/"])
MARKER = "work/8-marker"
VALUE_BYTES = 1 << 20
# A storage with a full disk applies commits until its memory is full too.
STALLING_BYTES = 600 << 20
DELIVERY_SECONDS = 30


@dataclass
class Client:
    """A running etcdctl."""

    process: subprocess.Popen[bytes]
    log: Path

    def lines(self) -> list[str]:
        """Returns the output without the client library's log. Fails if the client has exited."""
        text = self.log.read_text()
        check(self.process.poll() is None, f"{self.log.stem} keeps running", self.log.read_text()[-500:])
        return [line for line in text.splitlines() if not line.startswith('{"level"')]

    def await_lines(self, count: int) -> list[str]:
        eventually(f"{self.log.stem} prints {count} lines", lambda: len(self.lines()) >= count, DELIVERY_SECONDS)
        return self.lines()


@dataclass
class Etcdctl:
    """Runs etcdctl. The clients that it starts end with `stack`."""

    executable: Path
    endpoints: list[str]
    work: Path
    stack: contextlib.ExitStack

    def start(self, name: str, *arguments: str, endpoint: str | None = None) -> Client:
        log, endpoints = self.work / f"{name}.log", endpoint or ",".join(self.endpoints)
        process = running([self.executable, f"--endpoints={endpoints}", *arguments], log)
        return Client(self.stack.enter_context(process), log)

    def attempt(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        flags = [f"--endpoints={self.endpoints[WRITING_NODE]}", "--command-timeout=60s"]
        return subprocess.run([self.executable, *flags, *arguments], capture_output=True, text=True)

    def run(self, *arguments: str) -> str:
        result = self.attempt(*arguments)
        check(result.returncode == 0, f"etcdctl {' '.join(arguments)} succeeds", result.stderr)
        return result.stdout

    def put(self, key: str, value: str) -> int:
        return int(json.loads(self.run("put", key, value, "--write-out=json"))["header"]["revision"])

    def count(self, prefix: str) -> int:
        return len(self.run("get", "--prefix", "--keys-only", prefix).split())


class Watchers:
    """An `etcdctl watch` at each node, and a watch at the API server, which ends if that server has to list again."""

    def __init__(self, etcdctl: Etcdctl, kube: ControlPlane) -> None:
        self.etcdctl, self.kube = etcdctl, kube
        self.expected: list[str] = []
        watch = ("watch", "--prefix", "watched/", f"--rev={etcdctl.put('start', 'now')}")
        endpoints = enumerate(etcdctl.endpoints, 1)
        self.clients = [etcdctl.start(f"watch-{node}", *watch, endpoint=url) for node, url in endpoints]

        kube.call("POST", "/api/v1/namespaces", {"metadata": {"name": "quiet"}})
        version = kube.call("GET", CONFIG_MAPS)["metadata"]["resourceVersion"]
        stream = kube.open("GET", CONFIG_MAPS, watch=1, resourceVersion=version, timeoutSeconds=7 * 86_400)
        self.stream = etcdctl.stack.enter_context(stream)

    def write(self, name: str) -> None:
        """Creates and deletes a key and a ConfigMap, so that only events can reveal them."""
        key = f"watched/{name}"
        self.etcdctl.put(key, name)
        self.etcdctl.run("del", key)
        self.expected += ["PUT", key, name, "DELETE", key, ""]

        self.kube.call("POST", CONFIG_MAPS, {"metadata": {"name": name}})
        self.kube.call("DELETE", f"{CONFIG_MAPS}/{name}")

    def expect(self, name: str) -> None:
        """Checks that every watcher has reported the last write, and each earlier one exactly once."""
        for client in self.clients:
            lines = client.await_lines(len(self.expected))
            check(lines == self.expected, f"{client.log.stem} reports each change once", lines)

        for kind in ("ADDED", "DELETED"):
            line = self.stream.readline()
            check(line, "the API server's watch stays open")
            event = json.loads(line)
            seen = (event["type"], event["object"]["metadata"].get("name"))
            check(seen == (kind, name), f"the API server reports {kind} {name}", event)

    def probe(self, name: str) -> None:
        self.write(name)
        self.expect(name)


class Contenders:
    """A held and a waiting lock, and an election with a leader, a candidate and an observer."""

    def __init__(self, etcdctl: Etcdctl) -> None:
        self.holder = etcdctl.start("lock-holder", "lock", "mutex")
        self.leader = etcdctl.start("leader", "elect", "election", "first")
        self.holder.await_lines(1)
        self.announced = self.leader.await_lines(2)

        self.waiter = etcdctl.start("lock-waiter", "lock", "mutex")
        self.candidate = etcdctl.start("candidate", "elect", "election", "second")
        self.observer = etcdctl.start("observer", "elect", "-l", "election")
        self.observer.await_lines(2)
        eventually("both successors wait", lambda: etcdctl.count("mutex/") == etcdctl.count("election/") == 2)

    def check_unchanged(self) -> None:
        check(self.holder.lines() and not self.waiter.lines(), "only the holder has the lock")
        check(self.leader.lines() and not self.candidate.lines(), "only the leader is elected")
        check(self.observer.lines() == self.announced, "the observer has seen one leader", self.observer.lines())

    def hand_over(self) -> None:
        self.check_unchanged()
        self.holder.process.terminate()
        self.leader.process.terminate()
        self.check_handed_over()

    def check_handed_over(self) -> None:
        lines = self.waiter.await_lines(1)
        check(lines[0].startswith("mutex/"), "the waiter has the lock", lines)
        leaders = self.announced + self.candidate.await_lines(2)
        check(self.observer.await_lines(4) == leaders, "the observer has seen both leaders", self.observer.lines())


def send(method: str, key: str, value: bytes | None = None) -> None:
    """Changes a key that nobody watches. Such writes are only load, so they wait out recoveries and throttling."""
    path = f"/v1/keys/{key}"
    eventually(f"{method} {key} succeeds", lambda: request(WRITING_PORT, method, path, value, timeout=60).status < 300)


def churn(history_bytes: int) -> None:
    """Adds this much history. A value counts once when it is written, and once when it is deleted."""
    value = os.urandom(VALUE_BYTES)
    for _ in range(history_bytes // (2 * VALUE_BYTES)):
        key = quote(next(BUSY_PREFIXES) + os.urandom(8).hex(), safe="")
        send("PUT", key, value)
        send("DELETE", key)


def outlast_history(plinth: Plinth, etcdctl: Etcdctl, contenders: Contenders, minutes: float) -> None:
    began = time.monotonic()
    old_read = ("get", MARKER, f"--rev={etcdctl.put(MARKER, 'old')}")
    etcdctl.put(MARKER, "new")
    check(etcdctl.run(*old_read).split()[1:] == ["old"], "the early history is readable at first")

    churn(int(plinth.run("config", "get", "history_bytes")) * 5 // 4)
    eventually("the early history expires", lambda: "compacted" in etcdctl.attempt(*old_read).stderr, 60)
    print(f"the early history had expired after {time.monotonic() - began:.0f} s")

    while time.monotonic() < began + 60 * minutes:
        contenders.check_unchanged()
        churn(2 * VALUE_BYTES)
        time.sleep(2)


def has_full_disk() -> bool:
    return any(finding["kind"] == "disk_full" for finding in get_json(WRITING_PORT, "/v1/status")["findings"])


def quiet(plinth: Plinth, kube: ControlPlane, arguments: argparse.Namespace) -> None:
    nodes, last = Nodes(plinth), plinth.nodes - 1
    with (
        memory_disk(nodes.disk(FULL_NODE)),
        nodes.up(),
        # As in etcd, a Compact applies to all keys, and would forbid the other clients to resume.
        kube.api_server(plinth.endpoints, "--etcd-compaction-interval=0"),
        contextlib.ExitStack() as clients,
    ):
        etcdctl = Etcdctl(arguments.etcd.with_name("etcdctl"), plinth.endpoints, kube.work, clients)
        watchers, contenders = Watchers(etcdctl, kube), Contenders(etcdctl)
        watchers.probe("before")
        outlast_history(plinth, etcdctl, contenders, arguments.minutes)

        # A storage that has not restarted yet may still remember expired changes, so there are two rounds.
        for node, name in 2 * list(enumerate(nodes.names)):
            nodes.stop(node)
            nodes.start(node)
            nodes.await_ready()
            print(f"restarted {name}")
            contenders.check_unchanged()

        # An earlier event would have given the watchers a recent revision to resume from.
        nodes.stop(last)
        watchers.write("during-restart")
        nodes.start(last)
        nodes.await_ready()
        watchers.expect("during-restart")

        with full(nodes.disk(FULL_NODE)):
            eventually("status reports the full disk", has_full_disk)
            churn(STALLING_BYTES)
            print(f"the disk of {nodes.names[FULL_NODE]} is full")
            watchers.probe("disk-full")
            contenders.hand_over()

        nodes.await_ready()
        watchers.probe("after")
        contenders.check_handed_over()
