"""A cluster on which `quorate bench` runs loads, while its resource usage is measured."""

import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from launcher.cluster import Cluster
from launcher.node import Credentials, Node, flag_arguments
from launcher.processes import HOST, Failure, Processes, output_of, temporary_processes

from .load import LoadResult, in_background
from .usage import Usage, context_switches, cpu_seconds, proc_field

READY_KEY = "quorate-bench/ready"
UNLIMITED_KEEPALIVES = 1 << 60
LEASE_TTL_SECONDS = 10
# Stores write in the background. After a short load, most of that work would otherwise not be
# counted.
WRITE_BACK_SECONDS = 2


class MeasuredCluster(Cluster):
    def __init__(
        self,
        processes: Processes,
        node_command: list[str],
        nodes: list[Node],
        client: Path,
        *,
        joins: bool = False,
    ) -> None:
        super().__init__(processes, [*node_command, "--log-level=error"], nodes, joins=joins)
        self._client_program = client
        self._login_flags: list[str] = []

    @property
    def pids(self) -> list[int]:
        return [node.process.pid for node in self.nodes]

    def command(self, *words: object, without: Node | None = None) -> list[str]:
        """A client command for this cluster. The node `without` is left out of its endpoints."""
        return [
            str(word)
            for word in (
                self._client_program,
                *words,
                *self.client_flags(without),
                *self._login_flags,
            )
        ]

    def command_succeeds(self, *words: object) -> bool:
        completed = subprocess.run(self.command(*words), capture_output=True, check=False)
        return completed.returncode == 0

    def move_leader_to_last_node(self) -> None:
        """Makes the first node a follower, so that the results of a single client are comparable.

        A single client talks to the first node, and its results would change by a third if that
        node were the leader.
        """
        if len(self.nodes) > 1:
            listing = output_of(self.command("member", "list", "-w", "simple"))
            members = [line.split(", ") for line in listing.splitlines()]
            # The first cell of each line is the member ID.
            (member_id,) = (cells[0] for cells in members if self.nodes[-1].peer_url in cells)
            output_of(self.command("move-leader", member_id))

    def enable_authentication(self) -> None:
        """Later commands log in as a user without the root role, so that their permissions are
        checked.
        """
        for words in (
            "user add root:root",
            "role add root",
            "user grant-role root root",
            "user add bench:bench",
            "role add bench",
            # `!` sorts before all letters and `/`, so this covers all keys of the loads.
            "role grant-permission bench readwrite ! --from-key",
            "user grant-role bench bench",
            "auth enable",
        ):
            output_of(self.command(*words.split()))
        self._login_flags = ["--user=bench:bench"]

    @contextmanager
    def renewing_leases(self, count: int) -> Iterator[None]:
        """Keeps leases alive, each from its own client."""
        with ExitStack() as stack:
            clients = []
            for _ in range(count):
                grant = self.command("lease", "grant", LEASE_TTL_SECONDS, "-w", "simple")
                # The output begins with "lease ID granted".
                lease_id = output_of(grant).split()[1]

                keep_alive = self.command("lease", "keep-alive", lease_id)
                client = stack.enter_context(subprocess.Popen(keep_alive, stdout=subprocess.PIPE))
                stack.callback(client.kill)
                assert client.stdout
                # Waits for the first renewal, so that connecting and logging in are not measured.
                client.stdout.readline()
                clients.append(client)

            yield
            if any(client.poll() is not None for client in clients):
                raise Failure("a lease was lost during the load")

    def measure(
        self, load: str, seconds: str, *, at_leader: bool = False, generator: Path | None = None
    ) -> LoadResult:
        """Runs `quorate bench`, or another `generator`, with the arguments in `load`.

        The result also has `cpu_us` and `switches`, the CPU time and context switches of all nodes
        per operation.
        """
        words = load.split()
        # `bench lease` has no --duration, so it is interrupted instead.
        is_endless = words[0] == "lease"
        has_total = "--total" in words
        if is_endless:
            words += ["--keepalives", str(UNLIMITED_KEEPALIVES)]
        elif not has_total:
            words += ["--duration", f"{seconds}s"]

        flags = self._single_endpoint_flags(self.leader()) if at_leader else self.client_flags()
        program = [str(generator)] if generator else [str(self._client_program), "bench"]
        with in_background([*program, *words, *flags, *self._login_flags]) as running:
            if words[0] == "kube":
                # Before it updates pods, `bench kube` reads their revisions, which is not measured.
                running.skip_phase()
            cpu_before, switches_before = self.cpu_seconds(), self._context_switches()

            if is_endless:
                time.sleep(float(seconds))
            else:
                running.child.wait()
                if has_total:
                    time.sleep(WRITE_BACK_SECONDS)

            # The counters are read before the interrupt, after which an endless load cleans up.
            cpu_seconds_used = self.cpu_seconds() - cpu_before
            switches_after = self._context_switches()
            running.interrupt()
            result = running.result()

        operations = max(result["ops"], 1)
        return result | {
            "cpu_us": cpu_seconds_used * 1e6 / operations,
            "switches": _switches_between(switches_before, switches_after) / operations,
        }

    def measure_idle(self, seconds: str) -> LoadResult:
        """Like `measure` without a load. Each second counts as one operation."""
        time.sleep(WRITE_BACK_SECONDS)
        cpu_before, switches_before = self.cpu_seconds(), self._context_switches()
        duration = float(seconds)
        time.sleep(duration)

        cpu_seconds_used = self.cpu_seconds() - cpu_before
        switches = _switches_between(switches_before, self._context_switches())
        return {
            "ops_per_s": 1,
            "p50_ms": 0,
            "p99_ms": 0,
            "errors": 0,
            "cpu_us": cpu_seconds_used * 1e6 / duration,
            "switches": switches / duration,
        }

    def is_leader(self, node: Node) -> bool:
        """Whether the node is the leader. One that does not answer is not.

        This uses the command line, which can log in, because etcd reports its status only to the
        root role.
        """
        login = ["--user=root:root"] if self._login_flags else []
        flags = [*self._single_endpoint_flags(node), *login]
        command = [str(self._client_program), "endpoint", "status", "-w", "json", *flags]
        completed = subprocess.run(command, capture_output=True, check=False)
        if completed.returncode != 0:
            return False

        (report,) = json.loads(completed.stdout)
        return bool(report["Status"].get("leader") == report["Status"]["header"]["member_id"])

    @staticmethod
    def _single_endpoint_flags(node: Node) -> list[str]:
        return flag_arguments(
            {"endpoints": node.client_url, **(node.credentials.flags if node.credentials else {})}
        )

    def _context_switches(self) -> dict[str, int]:
        return {
            thread: count for pid in self.pids for thread, count in context_switches(pid).items()
        }

    def cpu_seconds(self) -> float:
        return sum(map(cpu_seconds, self.pids))

    def usage(self) -> Usage:
        return Usage(
            self.cpu_seconds(), sum(proc_field(pid, "io", "write_bytes") for pid in self.pids)
        )

    def memory_kib(self, field: str) -> int:
        """The highest value among the nodes of a field of /proc/PID/status, such as VmRSS."""
        return max(proc_field(pid, "status", field) for pid in self.pids)

    def memory_mib(self) -> int:
        return self.memory_kib("VmRSS") // 1024


def _switches_between(before: dict[str, int], after: dict[str, int]) -> int:
    return sum(count - before.get(thread, 0) for thread, count in after.items())


@contextmanager
def start_empty_cluster(
    node_command: list[str],
    client: Path,
    *,
    size: int = 3,
    host: str = HOST,
    credentials: Credentials | None = None,
    joins: bool = False,
) -> Iterator[MeasuredCluster]:
    """A new cluster that accepts writes. It is killed and deleted afterwards.

    With `joins`, the nodes find each other through --join instead of --initial-cluster.
    """
    with temporary_processes("bench") as processes:
        nodes = [
            Node.on_fixed_ports(number + 1, processes, credentials, host) for number in range(size)
        ]
        cluster = MeasuredCluster(processes, node_command, nodes, client, joins=joins)
        cluster.start(None if joins else {"initial-cluster-token": "bench"})
        cluster.wait_until(
            "a write succeeds", lambda: cluster.command_succeeds("put", READY_KEY, "yes")
        )
        yield cluster
