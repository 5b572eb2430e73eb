"""The programs that `tools/setup full` installs, and how to call them."""

import json
import os
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import CheckError, require, wait_for
from harness.processes import Command

TOOLS = Path(__file__).resolve().parents[3] / "target/tools"
BIN = TOOLS / "bin"
# Each program also takes settings from its environment, so none inherits the developer's.
ENVIRONMENT = {"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8"}
TIMEOUT_SECONDS = 60


def attempt(command: Command) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired as error:
        raise CheckError(str(error)) from None


def run(command: Command) -> str:
    """Runs a command that must succeed, and returns its output."""
    result = attempt(command)
    require(result.returncode == 0, f"`{' '.join(map(str, command))}` failed: {result.stderr or result.stdout}")
    return result.stdout


@dataclass(frozen=True)
class Login:
    user: str
    password: str


@dataclass(frozen=True)
class Etcdctl:
    urls: Sequence[str]
    login: Login | None = None

    def command(self, *arguments: str | Path) -> Command:
        login = [f"--user={self.login.user}:{self.login.password}"] if self.login else []
        # The time to connect includes the check of the password, which is slow on a busy machine.
        return [BIN / "etcdctl", f"--endpoints={','.join(self.urls)}", "--dial-timeout=20s", *login, *arguments]

    def run(self, *arguments: str | Path) -> str:
        return run(self.command(*arguments))

    def json(self, *arguments: str) -> Any:
        return json.loads(self.run("--write-out=json", *arguments))

    def insist(self, *arguments: str) -> str:
        """Repeats a command until it succeeds, because the store may be recovering. The command must be idempotent."""
        results = []

        def succeeds() -> bool:
            results.append(attempt(self.command(*arguments)))
            return results[-1].returncode == 0

        try:
            wait_for(f"`etcdctl {' '.join(arguments)}` succeeds", succeeds, TIMEOUT_SECONDS)
        except CheckError as error:
            raise CheckError(f"{error}: {results[-1].stderr}") from None
        return results[-1].stdout
