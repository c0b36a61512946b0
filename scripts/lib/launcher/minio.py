"""A real S3 server with one bucket. Follows crates/chaos/src/minio.rs."""

import os
import secrets
import signal
import time
from pathlib import Path

from .client import Client
from .processes import HOST, Processes

BUCKET = "quorate"
USER = "quorate"
CALL_SECONDS_MAX = 10
# Environment variables with these prefixes are not passed on, because they could point a program at
# another store or cluster.
EXCLUDED_VARIABLE_PREFIXES = ("AWS_", "MINIO_", "QUORATE_", "ETCD")


class Minio:
    def __init__(self, program: Path, processes: Processes, host: str = HOST) -> None:
        self._host = host
        self._processes = processes
        self._port = processes.reserve_port()
        self._password = secrets.token_hex(16)
        self._objects_dir = processes.folder / "minio/objects"
        self._paused_until: float | None = None
        self._process = processes.add("minio")

        certs = processes.folder / "minio/certs"
        self._process.command = [
            str(program),
            "server",
            "--quiet",
            f"--address={self._host}:{self._port}",
            f"--certs-dir={certs}",
        ]
        self._process.command.append(str(self._objects_dir))
        self._process.env = self.environment() | {
            "MINIO_ROOT_USER": USER,
            "MINIO_ROOT_PASSWORD": self._password,
            # By default, MinIO checks the internet for updates, and opens a port for its console.
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
        }

        processes.checks.append(self._resume_if_due)

    def start(self) -> None:
        self._process.start()
        client = Client(self._port, tls=None, timeout_seconds=CALL_SECONDS_MAX, host=self._host)
        self._processes.wait_until(
            "MinIO is ready", lambda: client.call_once("GET", "/minio/health/cluster").is_ok
        )
        # On a single drive, a bucket is a directory. Creating it directly avoids having to sign an
        # S3 request.
        (self._objects_dir / BUCKET).mkdir()

    def environment(self) -> dict[str, str]:
        """This process's environment, changed so that a program reaches only this server."""
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(EXCLUDED_VARIABLE_PREFIXES)
        }
        return inherited | self.access_variables() | {"NO_PROXY": self._host}

    def access_variables(self) -> dict[str, str]:
        """With these variables, a program reaches this server, and asks no metadata service for
        credentials.
        """
        return {
            "AWS_ENDPOINT_URL": f"http://{self._host}:{self._port}",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": USER,
            "AWS_SECRET_ACCESS_KEY": self._password,
        }

    def url(self, path: str) -> str:
        return f"s3://{BUCKET}/{path}"

    def folder(self, path: str) -> Path:
        """The directory in which MinIO stores a path. Each object below it is a directory, too."""
        return self._objects_dir / BUCKET / path

    def pause(self, seconds: float) -> None:
        """Suspends the server for `seconds`, and returns at once.

        It is resumed during a later wait of `Processes`, and then executes the requests that have
        piled up.
        """
        self._process.send(signal.SIGSTOP)
        self._paused_until = time.monotonic() + seconds

    def wait_until_resumed(self) -> None:
        self._processes.wait_until("MinIO continues", lambda: self._paused_until is None)

    def _resume_if_due(self) -> None:
        if self._paused_until is not None and time.monotonic() >= self._paused_until:
            self._process.send(signal.SIGCONT)
            self._paused_until = None
