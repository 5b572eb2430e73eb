"""Patroni with one PostgreSQL server, which must remain the primary."""

import contextlib
import json
import os
import pwd
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from harness import request, require, running, wait_for
from harness.network import LOOPBACK
from harness.processes import Command

from .program import Program
from .tools import ENVIRONMENT, TIMEOUT_SECONDS, TOOLS, Etcdctl, Login, attempt, run

API_PORT = 18008
POSTGRESQL_PORT = 15432
POSTGRESQL = TOOLS / "postgresql/bin"
SCRIPTS = Path(sys.executable).parent

PREFIX = "/service/"
SCOPE = "trial"
# The timeouts keep their defaults. A short loop makes more requests, and applies changes sooner.
CLUSTER_SETTINGS = {"loop_wait": 1, "ttl": 30, "retry_timeout": 10}
# A parameter that takes any number, and needs no restart.
PARAMETER = "default_statistics_target"


def without_root(directory: Path) -> Command:
    """Returns the prefix of a command that must not run as root, as PostgreSQL demands, and writes to `directory`."""
    if os.geteuid() != 0:
        return []

    # A user namespace changes only the apparent user, so all files stay accessible. It also works for the mapped root
    # of tools/isolate, which has no other user to become.
    nobody = pwd.getpwnam("nobody")
    namespace = ["unshare", f"--map-user={nobody.pw_uid}", f"--map-group={nobody.pw_gid}"]
    if attempt([*namespace, "true"]).returncode == 0:
        return namespace

    # Many containers forbid namespaces, but their root is real.
    os.chown(directory, nobody.pw_uid, nobody.pw_gid)
    directory.parent.chmod(0o711)
    switch = ["setpriv", f"--reuid={nobody.pw_uid}", f"--regid={nobody.pw_gid}", "--clear-groups"]
    can_run = attempt([*switch, SCRIPTS / "patroni", "--version"]).returncode == 0
    require(can_run, f"PostgreSQL refuses root, and the user nobody cannot run {SCRIPTS}/patroni; test as another user")
    return switch


class Patroni(Program):
    def __init__(self, work: Path, login: Login | None = None) -> None:
        super().__init__(work)
        self._login = login
        self._file = self.directory / "patroni.yml"
        self._data = self.directory / "data"
        self._without_root = without_root(self.directory)
        self._etcdctl = Etcdctl([])  # that of the last change, whose nodes are known to run
        self._postgresql_started: str | None = None
        self._tenure: list[tuple[int, int]] = []  # the create revision and the lease of the leader's key

    @contextlib.contextmanager
    def running(self, urls: Sequence[str]) -> Iterator[None]:
        with self.postgresql_lifetime(), self.agent(urls):
            yield

    @contextlib.contextmanager
    def postgresql_lifetime(self) -> Iterator[None]:
        """Stops PostgreSQL after a block. It has a session of its own, and outlives a paused or killed Patroni."""
        try:
            yield
        finally:
            if (self._data / "postmaster.pid").exists():
                attempt([*self._without_root, POSTGRESQL / "pg_ctl", "stop", "--mode=immediate", "-D", self._data])

    @contextlib.contextmanager
    def agent(self, urls: Sequence[str]) -> Iterator[None]:
        """Runs Patroni during a block. Its first start creates the database."""
        self._write_file(urls)
        self._tenure = []  # Each run of Patroni has a lease of its own.
        command = [*self._without_root, SCRIPTS / "patroni", self._file]

        with running(command, self.log, env=ENVIRONMENT) as process:

            def is_primary() -> bool:
                require(process.poll() is None, f"Patroni has exited with status {process.returncode}")
                return request(API_PORT, "GET", "/primary").status == 200

            wait_for("Patroni runs the primary", is_primary, 2 * TIMEOUT_SECONDS, interval=0.3, ignoring=(OSError,))
            yield

    def _write_file(self, urls: Sequence[str]) -> None:
        api, database = f"{LOOPBACK}:{API_PORT}", f"{LOOPBACK}:{POSTGRESQL_PORT}"
        login = {"username": self._login.user, "password": self._login.password} if self._login else {}
        settings = {
            "namespace": PREFIX,
            "scope": SCOPE,
            "name": "first",
            "etcd3": {"hosts": [url.removeprefix("http://") for url in urls], **login},
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {"dcs": CLUSTER_SETTINGS, "initdb": ["no-sync", {"auth": "trust"}]},
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "bin_dir": str(POSTGRESQL),
                "data_dir": str(self._data),
                "pgpass": str(self.directory / "pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "parameters": {"unix_socket_directories": "", "fsync": "off", "shared_buffers": "16MB", "jit": "off"},
            },
            "watchdog": {"mode": "off"},
        }
        # JSON is valid YAML.
        self._file.write_text(json.dumps(settings))
        self._file.chmod(0o644)

    def patronictl(self, *arguments: str) -> str:
        return run([SCRIPTS / "patronictl", f"--config-file={self._file}", *arguments])

    def sql(self, statement: str) -> str:
        server = f"postgresql://postgres@{LOOPBACK}:{POSTGRESQL_PORT}"
        return run([POSTGRESQL / "psql", "--no-psqlrc", "-qAt", "--command", statement, server]).strip()

    def selected_url(self) -> str | None:
        """Returns the node that Patroni has last switched to. It sends all requests there, and watches there."""
        urls = re.findall(r"Selected new etcd server (\S+)", self.log.read_text(errors="replace"))
        return urls[-1] if urls else None

    def write(self, etcdctl: Etcdctl, setting: int) -> None:
        settings = CLUSTER_SETTINGS | {"postgresql": {"parameters": {PARAMETER: setting}}}
        etcdctl.insist("put", f"{PREFIX}{SCOPE}/config", json.dumps(settings))
        self._etcdctl = etcdctl

    def await_setting(self, setting: int, is_node_frozen: bool = False) -> None:
        # Patroni learns of the change from its watch.
        def is_applied() -> bool:
            return self.sql(f"SHOW {PARAMETER}") == str(setting)

        wait_for(f"PostgreSQL has the setting {setting}", is_applied, TIMEOUT_SECONDS, interval=0.3)

        # It publishes the position of the log only after it has renewed its lease, and found that it is the leader.
        position = int(self.sql("SELECT pg_logical_emit_message(true, 'trial', 'a write') - '0/0'"))

        def is_published() -> bool:
            status = self._etcdctl.insist("get", f"{PREFIX}{SCOPE}/status", "--print-value-only")
            return bool(status) and json.loads(status)["optime"] >= position

        wait_for("Patroni publishes the position of the log", is_published, TIMEOUT_SECONDS, interval=0.3)

        # Without a rival, Patroni could replace a lost lease or key before any probe notices.
        rows = json.loads(self._etcdctl.insist("get", f"{PREFIX}{SCOPE}/leader", "--write-out=json")).get("kvs", [])
        tenure = [(row["create_revision"], row.get("lease")) for row in rows]
        self._tenure = self._tenure or tenure
        require(tenure and tenure == self._tenure, f"the leader's key has changed from {self._tenure} to {tenure}")

    def probe(self, is_node_frozen: bool = False) -> None:
        # Load balancers ask this. It fails once Patroni no longer holds the leader's key.
        status = request(API_PORT, "GET", "/primary").require_success().json()

        started = status["postmaster_start_time"]
        self._postgresql_started = self._postgresql_started or started
        require(started == self._postgresql_started and status["timeline"] == 1, f"PostgreSQL has restarted: {status}")
        require("demot" not in self.log.read_text(errors="replace").lower(), "Patroni has demoted the primary")
