"""The cluster of a drill, which is the test of one runbook."""

from collections.abc import Callable

from launcher.node import Flags, Node
from launcher.site import Site


class DrillCluster(Site):
    """A `Site`, which is a cluster with injectable faults, whose members use --join."""

    start_seconds_max = 90
    call_seconds_max = 5
    # Is called once, when the cluster is ready for the first time.
    on_first_start: Callable[["DrillCluster"], None] | None = None

    def wait_until_ready(self) -> None:
        super().wait_until_ready()
        if on_first_start := self.on_first_start:
            self.on_first_start = None
            on_first_start(self)

    def start_and_wait_for_exit(self, node: Node) -> int | None:
        """Returns the exit code."""
        self.start_node(node)
        node.process.may_exit = True
        self.wait_until(f"{node.name} has exited", node.process.has_exited)
        return node.process.exit_code

    def replace_disk(self, node: Node) -> None:
        """Restarts a node with an empty directory, as in docs/operating/disks.md.

        The new directory is on the machine's own disk.
        """
        self.stop(node)
        node.data = self.processes.folder / f"{node.name}-new"
        self.start_node(node)
        self.wait_for(node)

    def wipe_and_restart(self) -> None:
        """Stops all nodes, deletes their data, and starts them without waiting."""
        self.stop_all(is_one_at_a_time=True)
        self.wipe()
        self.start_all_without_waiting()

    def _bootstrap_flags(self) -> Flags:
        return {
            "join": ",".join(node.peer_url for node in self._initial_nodes),
            "bootstrap-expect": len(self._initial_nodes),
        }
