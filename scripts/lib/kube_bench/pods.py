"""A cluster that is loaded with pods."""

import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from bench.cluster import MeasuredCluster
from bench.usage import Usage, disk_mb
from launcher import membership
from launcher.node import Node
from launcher.processes import Failure, Processes

# Larger than any store in these benchmarks. The default quotas of etcd and of earlier builds are
# too small.
QUOTA_BYTES = 128 << 30
# A request that takes long must count as slow, not as failed.
CALL_SECONDS_MAX = 3600
START_SECONDS_MAX = 1800
PODS_PREFIX = "/registry/pods/"
IDLE_SAMPLE_SECONDS = 0.5
IDLE_CORES_MAX = 0.1


class PodCluster(MeasuredCluster):
    start_seconds_max = START_SECONDS_MAX
    # The interval is short, because the time until a node is ready is a result.
    ready_poll_seconds = 0.02

    def __init__(self, processes: Processes, command: list[str], quorate: Path, size: int) -> None:
        nodes = [_new_node(number + 1, processes) for number in range(size)]
        super().__init__(
            processes, [*command, f"--quota-backend-bytes={QUOTA_BYTES}"], nodes, quorate
        )
        self.folder = processes.folder
        self.pod_count = 0
        # The number of failed requests, by the kind of error.
        self.errors: dict[str, int] = {}

    def add_node(self) -> float:
        """Adds a member with an empty disk, and returns the seconds until it has caught up."""
        node = _new_node(len(self.nodes) + 1, self.processes)
        shutil.rmtree(node.data, ignore_errors=True)
        membership.add(self, node, is_learner=False)
        self.nodes.append(node)

        started = time.monotonic()
        self.start_node(node, membership.EXISTING_CLUSTER_FLAGS)
        self.wait_for(node)
        return time.monotonic() - started

    def remove_last_node(self) -> None:
        node = self.nodes.pop()
        try:
            membership.remove(self, node)
        finally:
            node.process.kill()
        shutil.rmtree(node.data, ignore_errors=True)

    def client_flags(self, without: Node | None = None) -> list[str]:
        return [*super().client_flags(without), f"--command-timeout={CALL_SECONDS_MAX}"]

    def bench(self, *arguments: object) -> Iterator[Any]:
        """Runs `quorate bench`, and yields the JSON report of each phase when it ends.

        A phase is one stage of the load, such as reading the pods or updating them.
        """
        command = self.command("bench", *arguments, "-w", "json")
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

    def bench_kube(self, *arguments: object) -> Iterator[Any]:
        return self.bench("kube", *arguments, "--prefix", PODS_PREFIX)

    def create_pods_up_to(self, pods: int, *flags: object) -> Any:
        """Creates pods until `pods` of them exist, and returns the report of that phase."""
        (phase,) = self.bench_kube(
            "create",
            "--pods",
            pods,
            "--existing",
            min(self.pod_count, pods),
            "--watchers",
            0,
            *flags,
        )
        self.pod_count = max(self.pod_count, pods)
        return phase

    def update_pods(self, *flags: object, waits_until_idle: bool = True) -> tuple[Any, Usage]:
        """Updates pods, and returns the report of that phase and the nodes' resource usage.

        With `waits_until_idle`, the usage includes the background work that follows the updates.
        """
        phases = self.bench_kube("update", "--pods", self.pod_count, *flags)
        # Skips the first phase, which only reads the revisions of the pods.
        next(phases)
        before = self.usage()
        (phase,) = phases
        if waits_until_idle:
            self.wait_until_idle()
        return phase, self.usage() - before

    def wait_until_idle(self, seconds_max: float = 10) -> None:
        """Waits until the nodes are nearly idle, or gives up silently after `seconds_max`."""
        for _ in range(int(seconds_max / IDLE_SAMPLE_SECONDS)):
            before = self.usage()
            time.sleep(IDLE_SAMPLE_SECONDS)
            if (self.usage() - before).cpu_seconds < IDLE_CORES_MAX * IDLE_SAMPLE_SECONDS:
                return

    def memory_mb(self) -> float:
        return self.memory_kib("VmRSS") * 1024 / 1e6

    def peak_memory_mb(self) -> float:
        return self.memory_kib("VmHWM") * 1024 / 1e6

    def reset_peak_memory(self) -> None:
        for pid in self.pids:
            # The value 5 makes Linux reset VmHWM to the current resident size.
            Path(f"/proc/{pid}/clear_refs").write_text("5")

    def disk_mb(self) -> float:
        return max(disk_mb(node.data) for node in self.nodes)


def _new_node(number: int, processes: Processes) -> Node:
    node = Node.on_fixed_ports(number, processes)
    node.call_seconds_max = CALL_SECONDS_MAX
    return node


@contextmanager
def running_cluster(
    command: list[str], quorate: Path, folder: Path, size: int
) -> Iterator[PodCluster]:
    with closing(Processes(folder)) as processes:
        cluster = PodCluster(processes, command, quorate, size)
        cluster.start()
        cluster.move_leader_to_last_node()
        yield cluster
