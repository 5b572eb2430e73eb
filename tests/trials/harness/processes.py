"""Child processes. Signals go only to their ids and to those of their descendants."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from .checks import wait_for

Command = Sequence[str | Path]
Process = subprocess.Popen[bytes]


def spawn(command: Command, log: Path, env: Mapping[str, str] | None = None, pipe_stdout: bool = False) -> Process:
    """Starts a process without input, and appends its output to `log`."""
    with log.open("ab") as output:
        stdout = subprocess.PIPE if pipe_stdout else output
        return subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=stdout, stderr=output)


@contextlib.contextmanager
def running(
    command: Command,
    log: Path,
    grace_seconds: float = 10,
    pipe_stdout: bool = False,
    env: Mapping[str, str] | None = None,
) -> Iterator[Process]:
    """Runs a server during a block, and prints the end of its log if the block fails.

    Afterwards the server gets SIGTERM, and SIGKILL if it has not exited after `grace_seconds`.
    """
    process = spawn(command, log, env, pipe_stdout)
    try:
        yield process
    except Exception:
        print(f"{log}:", *(line[:300] for line in log.read_text(errors="replace").splitlines()[-8:]), sep="\n  ")
        raise
    finally:
        process.terminate()
        try:
            process.wait(grace_seconds)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def process_tree(pid: int) -> list[int]:
    """Returns a process and its descendants, parents first."""
    children: list[str] = []
    # The process, or any of its threads, may exit meanwhile.
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                children += (task / "children").read_text().split()
    return [pid, *(descendant for child in children for descendant in process_tree(int(child)))]


def socket_inodes(pid: int) -> Iterator[int]:
    """Yields the open sockets of a process and its descendants."""
    descriptors: list[Path] = []
    for member in process_tree(pid):
        with contextlib.suppress(OSError):
            descriptors += Path(f"/proc/{member}/fd").iterdir()

    for descriptor in descriptors:
        with contextlib.suppress(OSError):
            if descriptor.is_socket():
                yield descriptor.stat().st_ino


def memory_bytes(pid: int, figure: str) -> int:
    """Returns a figure of /proc/PID/status, such as VmRSS, or 0 if the process has exited."""
    try:
        return int(Path(f"/proc/{pid}/status").read_text().split(f"{figure}:")[1].split()[0]) * 1024
    except (OSError, IndexError):
        return 0


@contextlib.contextmanager
def frozen(find_pids: Callable[[], Iterable[int]]) -> Iterator[None]:
    """Suspends processes during a block. Their ports still accept connections, but nothing responds."""

    def send(number: signal.Signals) -> None:
        for pid in find_pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    try:
        # A process may have forked during the first pass.
        for _ in range(2):
            send(signal.SIGSTOP)
        yield
    finally:
        send(signal.SIGCONT)


def kill_trees(processes: Collection[Process]) -> None:
    """Kills processes and all their descendants at one moment, and waits until they are gone."""
    # Freeze the parents before listing their children: a running foreman could start another worker.
    # The id of a process that has exited may belong to another one by now.
    parents = [process.pid for process in processes if process.poll() is None]
    for pid in parents:
        os.kill(pid, signal.SIGSTOP)
    pids = [pid for parent in parents for pid in process_tree(parent)]

    # Freeze all before killing any, so that none can react to the death of another.
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    # Only our own children can be reaped. The others may linger as zombies.
    for process in processes:
        process.wait()
    wait_for("all killed processes end", lambda: all(map(has_ended, pids)))


def has_ended(pid: int) -> bool:
    """Returns true once a process has closed its sockets. Its first thread becomes a zombie before the others end."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True
    return "State:\tZ" in status and "Threads:\t1\n" in status
