"""The S3 server of tools/external/s3-server, on the node of tools/trials/kubernetes."""

import contextlib
import os
from pathlib import Path

from harness import running
from harness.processes import Process

from .chart import PROGRAMS

HOST, PORT = "[fd00:10:244::1]" if os.environ.get("KUBE_IPV6") else "10.244.0.1", 9000
ENDPOINT = f"http://{HOST}:{PORT}"
NAME = "backups"
ACCESS_KEY, SECRET_KEY = "tester", "tester-secret"
CREDENTIALS = f"[default]\naws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}\n"


def serving(directory: Path, log: Path) -> contextlib.AbstractContextManager[Process]:
    (directory / NAME).mkdir(parents=True)

    if (PROGRAMS / "minio").exists():
        env = dict.fromkeys(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"], "off")
        env |= {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY, "HOME": str(directory.parent)}
        return running([PROGRAMS / "minio", "server", "--quiet", f"--address={HOST}:{PORT}", directory], log, env=env)

    flags = f"--port={PORT}", f"--access-key={ACCESS_KEY}", f"--secret-key={SECRET_KEY}"
    return running([PROGRAMS / "s3s-fs", f"--host={HOST.strip('[]')}", *flags, directory], log)
