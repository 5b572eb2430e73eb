"""Runs all programs on one cluster through a rolling restart and a frozen node.

In each phase, every program's setting is changed in the store, and the program must apply it. Between and during the
changes, a thread for each program checks that it serves its users. A program that fails is left out from then on, so
that the others still get their own results.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import CheckError, require

from .coredns import CoreDNS
from .patroni import Patroni
from .program import Program
from .stores import Store
from .tools import Etcdctl
from .traefik import Traefik

PROBE_INTERVAL_SECONDS = 0.2


class Trial:
    def __init__(self, programs: Sequence[Program]) -> None:
        self._programs = programs
        self._failures: dict[Program, str] = {}
        self._began = time.monotonic()
        self._phase = ""
        self._setting = 0
        self._is_node_frozen = False
        # Held during each probe, so that a freeze never begins under a probe that does not allow for it.
        self._probe_locks = {program: threading.Lock() for program in programs}

    def enter(self, phase: str) -> None:
        print(f"{time.monotonic() - self._began:5.1f} s: {phase}")
        self._phase = phase

    def has_failed(self, program: Program) -> bool:
        return program in self._failures

    @contextlib.contextmanager
    def running(self, urls: Sequence[str]) -> Iterator[None]:
        """Runs and probes the programs during a block."""
        with contextlib.ExitStack() as stack:
            lifetimes = {program: stack.enter_context(contextlib.ExitStack()) for program in self._programs}
            self._for_each(lambda program: lifetimes[program].enter_context(program.running(urls)))

            is_over = threading.Event()
            with ThreadPoolExecutor(len(self._programs)) as pool:
                probes = [pool.submit(self._keep_probing, program, is_over) for program in self._programs]
                try:
                    yield
                finally:
                    is_over.set()
            for probe in probes:
                probe.result()

    @contextlib.contextmanager
    def expecting_frozen_node(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for lock in self._probe_locks.values():
                stack.enter_context(lock)
            self._is_node_frozen = True
        yield
        self._is_node_frozen = False

    def write_settings(self, urls: Sequence[str]) -> None:
        self._setting += 1
        self._for_each(lambda program: program.write(Etcdctl(urls), self._setting))

    def await_settings(self) -> None:
        self._for_each(lambda program: program.await_setting(self._setting, self._is_node_frozen))

    def change_settings(self, urls: Sequence[str]) -> None:
        self.write_settings(urls)
        self.await_settings()

    def report(self) -> None:
        for program in self._programs:
            failure = self._failures.get(program)
            print(f"FAIL: {program.name}: {failure}" if failure else f"ok: {program.name}")
        require(not self._failures, f"{', '.join(program.name for program in self._failures)} failed")

    def _for_each(self, action: Callable[[Program], object]) -> None:
        with ThreadPoolExecutor(len(self._programs)) as pool:
            list(pool.map(lambda program: self._check(program, action), self._programs))

    def _keep_probing(self, program: Program, is_over: threading.Event) -> None:
        while not is_over.wait(PROBE_INTERVAL_SECONDS):
            with self._probe_locks[program]:
                self._check(program, lambda program: program.probe(self._is_node_frozen))

    def _check(self, program: Program, action: Callable[[Program], object]) -> None:
        """Runs an action unless the program has failed, and records its first failure."""
        if self.has_failed(program):
            return
        try:
            action(program)
        except (CheckError, OSError) as error:
            self._failures.setdefault(program, f"in the phase '{self._phase}': {error}")

            log = program.log.read_text(errors="replace").splitlines()[-20:] if program.log.exists() else []
            print("\n  ".join([f"{program.name}: {error}", *(line[:300] for line in log)]))


def node_to_freeze(patroni: Patroni, store: Store) -> int:
    """Returns the node that Patroni uses. The other programs connect to all nodes."""
    url = patroni.selected_url()
    require(url in store.urls, f"after a restart of every node, Patroni has switched to {url}")
    return store.urls.index(str(url))


def faults(store: Store, work: Path) -> None:
    patroni = Patroni(work)
    trial = Trial([patroni, Traefik(work), CoreDNS(work)])

    trial.enter("start")
    with store.up():
        with trial.running(store.urls):
            for node in range(len(store.urls)):
                trial.enter(f"node {node + 1} restarts")
                store.stop(node)
                trial.change_settings(store.urls_without(node))
                store.start(node)
                store.await_whole()

            node = 0 if trial.has_failed(patroni) else node_to_freeze(patroni, store)
            trial.enter(f"node {node + 1} is frozen")
            with trial.expecting_frozen_node():
                with store.frozen(node):
                    trial.change_settings(store.urls_without(node))
                trial.enter(f"node {node + 1} resumes")
                store.await_whole()

            # A change during the freeze must arrive without the help of a later one.
            trial.await_settings()
            trial.enter("all nodes run")
            trial.change_settings([store.urls[node]])
            trial.enter("stop")

        # A failure raised in here also prints the end of the nodes' logs.
        trial.report()
