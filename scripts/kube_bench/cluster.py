"""The nodes of a measurement, what they consume, and the commands that load them."""

import json
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kube.client import Client, Response
from kube.processes import HOST, Failure, output_of

# Above all sizes that are measured. The defaults of etcd and of earlier builds are too small.
QUOTA_BYTES = 128 << 30
# A request that takes long must count as slow, not as failed.
CALL_SECONDS_MAX = 3600
START_SECONDS_MAX = 1800
PREFIX = "/registry/pods/"
IDLE_SAMPLE_SECONDS = 0.5
IDLE_CORES_MAX = 0.1


@dataclass(frozen=True)
class Usage:
    """What all nodes have consumed."""

    cpu_seconds: float
    written_bytes: int

    def __sub__(self, earlier: "Usage") -> "Usage":
        return Usage(self.cpu_seconds - earlier.cpu_seconds, self.written_bytes - earlier.written_bytes)


class Node:
    def __init__(self, number: int, folder: Path) -> None:
        self.name = f"n{number}"
        # The ports of scripts/lib-cluster.sh. They are fixed, so that data that was kept can be started again.
        self.port = 20079 + 1000 * number
        self.endpoint = f"{HOST}:{self.port}"
        self.peer_url = f"http://{HOST}:{self.port + 1}"
        self.data = folder / self.name
        self.pid = 0
        self._log = folder / f"{self.name}.log"
        self._child: subprocess.Popen[bytes] | None = None

    def start(self, command: list[str], members: str) -> None:
        # Otherwise the load could reach another program, and compact its data.
        for port in (self.port, self.port + 1):
            try:
                socket.create_server((HOST, port)).close()
            except OSError as error:
                raise Failure(f"cannot use port {port}: {error}") from None
        flags = {
            "name": self.name,
            "data-dir": self.data,
            "listen-client-urls": f"http://{self.endpoint}",
            "advertise-client-urls": f"http://{self.endpoint}",
            "listen-peer-urls": self.peer_url,
            "initial-advertise-peer-urls": self.peer_url,
            "initial-cluster": members,
            "quota-backend-bytes": QUOTA_BYTES,
            "log-level": "error",
        }
        with self._log.open("ab") as log:
            words = [*command, *(f"--{name}={value}" for name, value in flags.items())]
            self._child = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.pid = self._child.pid

    def wait_until_ready(self) -> None:
        """Waits until it answers a linearizable read."""
        deadline = time.monotonic() + START_SECONDS_MAX
        while not self.call("kv/range", {"key": "AA=="}).is_ok:
            if not self._child or self._child.poll() is not None or time.monotonic() > deadline:
                raise Failure(f"{self.name} did not start:\n{self._log.read_text(errors='replace')[-2000:]}")
            time.sleep(0.02)

    def kill(self) -> None:
        if self._child:
            self._child.kill()
            self._child.wait()

    def call(self, method: str, request: object) -> Response:
        return Client(self.port, None, CALL_SECONDS_MAX).call_once("POST", f"/v3/{method}", request)

    def cpu_seconds(self) -> float:
        # The clock that clock_getcpuclockid returns. /proc counts only hundredths of a second.
        return time.clock_gettime(~self.pid << 3 | 2)

    def figure(self, file: str, name: str) -> int:
        lines = Path(f"/proc/{self.pid}/{file}").read_text().splitlines()
        for line in lines:
            if line.startswith(f"{name}:"):
                return int(line.split()[1])
        raise Failure(f"{self.name} has exited:\n{self._log.read_text(errors='replace')[-2000:]}")


class Cluster:
    def __init__(self, command: list[str], client: Path, folder: Path, size: int) -> None:
        self.nodes = [Node(number + 1, folder) for number in range(size)]
        self.client = client
        self.folder = folder
        # The number of pods that were created, and of failed requests by their kind.
        self.pods = 0
        self.errors: dict[str, int] = {}
        self._command = command

    @property
    def members(self) -> str:
        return ",".join(f"{node.name}={node.peer_url}" for node in self.nodes)

    def start(self) -> float:
        """Returns the seconds until all nodes are ready."""
        started = time.monotonic()
        for node in self.nodes:
            node.start(self._command, self.members)
        for node in self.nodes:
            node.wait_until_ready()
        return time.monotonic() - started

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    def add_node(self) -> float:
        """Adds a member with an empty disk, and returns the seconds until it has caught up."""
        node = Node(len(self.nodes) + 1, self.folder)
        shutil.rmtree(node.data, ignore_errors=True)
        output_of(self.command("member", "add", node.name, "--peer-urls", node.peer_url))
        self.nodes.append(node)
        started = time.monotonic()
        node.start([*self._command, "--initial-cluster-state=existing"], self.members)
        node.wait_until_ready()
        return time.monotonic() - started

    def remove_last_node(self) -> None:
        node = self.nodes.pop()
        try:
            members = self.nodes[0].call("cluster/member/list", {}).json()["members"]
            (member,) = (member for member in members if member["peerURLs"] == [node.peer_url])
            output_of(self.command("member", "remove", f"{int(member['ID']):x}"))
        finally:
            node.kill()
        shutil.rmtree(node.data, ignore_errors=True)

    def lead_from_last_node(self) -> None:
        """A single client talks to the first node. Whether that one leads would change its results by a third."""
        status = self.nodes[-1].call("maintenance/status", {}).json()
        if status["leader"] != status["header"]["member_id"]:
            output_of(self.command("move-leader", f"{int(status['header']['member_id']):x}"))

    def command(self, *words: object) -> list[str]:
        flags = ["--endpoints", ",".join(node.endpoint for node in self.nodes), "--command-timeout", CALL_SECONDS_MAX]
        return [str(word) for word in (self.client, *words, *flags)]

    def bench(self, *words: object) -> Iterator[Any]:
        """Runs a load, and yields the results of each phase when it ends."""
        command = self.command("bench", *words, "-w", "json")
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
            try:
                for line in child.stdout or []:
                    phase = json.loads(line)
                    for kind, count in phase["errors"].items():
                        self.errors[kind] = self.errors.get(kind, 0) + count
                    yield phase
            except BaseException:
                child.kill()
                raise
        if child.returncode != 0:
            raise Failure(f"{' '.join(command)} failed; errors: {self.errors}")

    def kube(self, *words: object) -> Iterator[Any]:
        return self.bench("kube", *words, "--prefix", PREFIX)

    def fill(self, pods: int, *flags: object) -> Any:
        """Creates pods until there are so many."""
        (phase,) = self.kube("create", "--pods", pods, "--existing", min(self.pods, pods), "--watchers", 0, *flags)
        self.pods = max(self.pods, pods)
        return phase

    def update(self, *flags: object, settles: bool = True) -> tuple[Any, Usage]:
        """The results of updates, and what they consumed, with the work that the nodes have put off."""
        phases = self.kube("update", "--pods", self.pods, *flags)
        next(phases)
        before = self.usage()
        (phase,) = phases
        if settles:
            self.settle()
        return phase, self.usage() - before

    def settle(self, seconds_max: float = 10) -> None:
        """Waits until the nodes are nearly idle."""
        for _ in range(int(seconds_max / IDLE_SAMPLE_SECONDS)):
            before = self.usage()
            time.sleep(IDLE_SAMPLE_SECONDS)
            if (self.usage() - before).cpu_seconds < IDLE_CORES_MAX * IDLE_SAMPLE_SECONDS:
                return

    def usage(self) -> Usage:
        return Usage(sum(node.cpu_seconds() for node in self.nodes), sum(node.figure("io", "write_bytes") for node in self.nodes))

    def memory_mb(self) -> float:
        return max(node.figure("status", "VmRSS") for node in self.nodes) * 1024 / 1e6

    def peak_memory_mb(self) -> float:
        return max(node.figure("status", "VmHWM") for node in self.nodes) * 1024 / 1e6

    def reset_peak_memory(self) -> None:
        for node in self.nodes:
            Path(f"/proc/{node.pid}/clear_refs").write_text("5")

    def disk_mb(self) -> float:
        return max(disk_mb(node.data) for node in self.nodes)


def disk_mb(folder: Path) -> float:
    """The space that the files in a folder occupy."""
    blocks = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            try:
                blocks += Path(parent, name).stat().st_blocks
            except FileNotFoundError:
                continue
    return blocks * 512 / 1e6


@contextmanager
def running(command: list[str], client: Path, folder: Path, size: int) -> Iterator[Cluster]:
    cluster = Cluster(command, client, folder, size)
    try:
        cluster.start()
        cluster.lead_from_last_node()
        yield cluster
    finally:
        cluster.kill()
