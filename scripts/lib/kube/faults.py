"""The faults that are injected into the store's nodes. Each ends with all nodes running.

The store is the cluster of etcd or Quorate below Kubernetes. Two clients of the API server run
during the faults: `Counter` increments and watches one object, and `Churn` keeps replacing the pods
of a deployment.
"""

import shutil
import signal
from collections.abc import Callable
from dataclasses import dataclass

from launcher.node import Node
from launcher.processes import Processes, log_progress

from .control_plane import ControlPlane
from .load import Churn, Counter
from .store import Store

NO_FAULT_SECONDS = 3
PAUSE_SECONDS = 5
# Longer than the 40 s after which the API server gives up a silent connection.
LONG_PAUSE_SECONDS = 60


@dataclass(frozen=True)
class FaultTarget:
    store: Store
    counter: Counter
    processes: Processes
    plane: ControlPlane
    churn: Churn


Injector = Callable[[FaultTarget], None]
FAULTS: dict[str, "Fault"] = {}


@dataclass
class Fault:
    """A decorator that adds its function to `FAULTS`."""

    name: str
    title: str
    # A long fault runs once regardless of --rounds, and --short skips it.
    is_long: bool = False
    # Skipped for etcd, which has no archive and no standby, and for Quorate behind its balancer,
    # which refuses to switch to another cluster.
    is_only_for_quorate: bool = False

    def __call__(self, inject: Injector) -> Injector:
        self.inject = inject
        FAULTS[self.name] = self
        return inject


@Fault("none", "no fault")
def _wait_without_fault(target: FaultTarget) -> None:
    target.processes.sleep(NO_FAULT_SECONDS)


@Fault("kill", "leader killed")
def _kill_leader(target: FaultTarget) -> None:
    leader = target.store.leader()
    leader.process.kill()
    target.counter.wait_for_write()
    leader.process.start()


def _pause(target: FaultTarget, node: Node, seconds: float) -> None:
    node.process.send(signal.SIGSTOP)
    target.processes.sleep(seconds)
    node.process.send(signal.SIGCONT)


@Fault("pause", f"leader paused for {PAUSE_SECONDS} s")
def _pause_leader(target: FaultTarget) -> None:
    _pause(target, target.store.leader(), PAUSE_SECONDS)


@Fault("restart", "all nodes restarted in turn")
def _restart_all(target: FaultTarget) -> None:
    for node in target.store.nodes:
        target.store.stop(node)
        target.counter.wait_for_write()
        node.process.start()
        target.store.wait_until_ready()
        log_progress(f"  {node.name} is back")


@Fault("replace", "leader removed and replaced")
def _replace_leader(target: FaultTarget) -> None:
    leader = target.store.leader()
    target.store.remove(leader)
    target.counter.wait_for_write()
    log_progress(f"  {leader.name} is removed")
    target.store.join(leader)


@Fault("restore", "all nodes destroyed, and restored from the archive", is_only_for_quorate=True)
def _restore(target: FaultTarget) -> None:
    store, processes = target.store, target.processes
    # The number of writes makes the URL unique, so that each round starts with an empty archive.
    folder = processes.folder / f"archive-{len(target.counter.history.writes)}"
    folder.mkdir(exist_ok=True)
    url = folder.as_uri()
    for node in store.nodes:
        store.stop(node)
        other_arguments = [
            word for word in node.process.command if not word.startswith("--archive=")
        ]
        node.process.command = [*other_arguments, f"--archive={url}"]
        node.process.start()
        store.wait_until_ready()

    # The archive must have all of the counter's writes before the nodes are destroyed.
    revision = target.counter.pause_for_restore()

    def is_archived() -> bool:
        archive = store.cluster_status(store.nodes[0]).get("archive", {})
        return bool(
            archive.get("url") == url
            and archive["backup_unix_ms"]
            and archive["revision"] >= revision
        )

    processes.wait_until("the archive has the counter", is_archived)

    for node in store.nodes:
        node.process.kill()
        shutil.rmtree(node.data)
    log_progress("  all nodes are destroyed")

    store.restore(url)
    target.counter.resume_after_restore(target.plane)
    # The restore may have lost the update of the deployment that began the current rollout.
    target.churn.resend_rollout_request()


@Fault("promote", "a standby promoted, and given the addresses", is_only_for_quorate=True)
def _promote(target: FaultTarget) -> None:
    standby = target.store.start_standby()

    def has_caught_up() -> bool:
        report = standby.cluster_status(standby.nodes[0]).get("standby", {})
        # `complete_unix_ms` is when the standby was last fully caught up.
        return bool(report.get("state") == "following" and report["complete_unix_ms"])

    target.processes.wait_until("the standby has caught up", has_caught_up)
    standby.run_quorate_command("standby", "promote")
    log_progress("  the standby is promoted")
    # The standby's nodes take over the client URLs, so the API server needs no change.
    target.store.replace_nodes_with(standby)


@Fault("long-pause", f"follower paused for {LONG_PAUSE_SECONDS} s", is_long=True)
def _pause_follower(target: FaultTarget) -> None:
    _pause(target, target.store.other_than(target.store.leader()), LONG_PAUSE_SECONDS)
