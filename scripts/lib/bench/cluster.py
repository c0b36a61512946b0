"""A cluster that is loaded by Quorate's command line, and measured."""

import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from launcher.cluster import Cluster
from launcher.node import Credentials, Node, as_words
from launcher.processes import HOST, Processes, output_of, temporary_processes

from .load import Row, in_background
from .usage import Usage, context_switches, cpu_seconds, proc_field

READY_KEY = "quorate-bench/ready"
ENDLESS = 1 << 60


class MeasuredCluster(Cluster):
    def __init__(self, processes: Processes, node_command: list[str], nodes: list[Node], client: Path, *, joins: bool = False) -> None:
        super().__init__(processes, [*node_command, "--log-level=error"], nodes, joins=joins)
        self._client = client

    @property
    def pids(self) -> list[int]:
        return [node.process.pid for node in self.nodes]

    def command(self, *words: object, without: Node | None = None) -> list[str]:
        return [str(word) for word in (self._client, *words, *self.client_flags(without))]

    def succeeds(self, *words: object) -> bool:
        return subprocess.run(self.command(*words), capture_output=True, check=False).returncode == 0

    def lead_from_last_node(self) -> None:
        """A single client talks to the first node. Whether that one leads would change its results by a third."""
        if len(self.nodes) > 1:
            members = [line.split(", ") for line in output_of(self.command("member", "list", "-w", "simple")).splitlines()]
            (member_id,) = (cells[0] for cells in members if self.nodes[-1].peer_url in cells)
            output_of(self.command("move-leader", member_id))

    def measure(self, load: str, seconds: str, *, at_leader: bool = False) -> Row:
        """Runs a load. The result also has `cpu_us` and `switches`, the CPU time and context switches of all nodes per operation."""
        words = load.split()
        # It has no duration, and is interrupted instead.
        is_endless = words[0] == "lease"
        words += ["--keepalives", str(ENDLESS)] if is_endless else ["--duration", f"{seconds}s"]
        flags = self._flags_of(self.leader()) if at_leader else self.client_flags()
        with in_background([str(self._client), "bench", *words, *flags]) as running:
            if words[0] == "kube":
                running.skip_phase()
            cpu_before, switches_before = self.cpu_seconds(), self._context_switches()
            if is_endless:
                time.sleep(float(seconds))
            else:
                running.child.wait()
            # Before an endless load cleans up.
            cpu_seconds_used, switches_after = self.cpu_seconds() - cpu_before, self._context_switches()
            running.interrupt()
            row = running.result()
        operations = max(row["ops"], 1)
        switches = sum(count - switches_before.get(thread, 0) for thread, count in switches_after.items())
        return row | {"cpu_us": cpu_seconds_used * 1e6 / operations, "switches": switches / operations}

    @staticmethod
    def _flags_of(node: Node) -> list[str]:
        return as_words({"endpoints": node.client_url, **(node.credentials.flags if node.credentials else {})})

    def _context_switches(self) -> dict[str, int]:
        return {thread: count for pid in self.pids for thread, count in context_switches(pid).items()}

    def cpu_seconds(self) -> float:
        return sum(map(cpu_seconds, self.pids))

    def usage(self) -> Usage:
        return Usage(self.cpu_seconds(), sum(proc_field(pid, "io", "write_bytes") for pid in self.pids))

    def memory_kib(self, field: str) -> int:
        """Of the largest node."""
        return max(proc_field(pid, "status", field) for pid in self.pids)

    def memory_mib(self) -> int:
        return self.memory_kib("VmRSS") // 1024


@contextmanager
def empty_cluster(
    node_command: list[str], client: Path, *, size: int = 3, host: str = HOST, credentials: Credentials | None = None, joins: bool = False
) -> Iterator[MeasuredCluster]:
    """A new cluster that accepts writes. It is killed and deleted afterwards."""
    with temporary_processes("bench") as processes:
        nodes = [Node.on_fixed_ports(number + 1, processes, credentials, host) for number in range(size)]
        cluster = MeasuredCluster(processes, node_command, nodes, client, joins=joins)
        cluster.start(None if joins else {"initial-cluster-token": "bench"})
        cluster.wait_until("a write succeeds", lambda: cluster.succeeds("put", READY_KEY, "yes"))
        yield cluster
