"""What is done to the nodes. After each fault, all of them run again."""

import shutil
import signal
from collections.abc import Callable
from dataclasses import dataclass

from launcher.node import Node
from launcher.processes import Processes, say

from .control_plane import ControlPlane
from .load import Churn, Counter
from .store import Store

QUIET_SECONDS = 3
PAUSE_SECONDS = 5
# Longer than the 40 s after which the API server gives up a silent connection.
LONG_PAUSE_SECONDS = 60


@dataclass(frozen=True)
class Target:
    store: Store
    counter: Counter
    processes: Processes
    plane: ControlPlane
    churn: Churn


def _nothing(target: Target) -> None:
    target.processes.sleep(QUIET_SECONDS)


def _kill_leader(target: Target) -> None:
    leader = target.store.leader()
    leader.process.kill()
    target.counter.wait_for_write()
    leader.process.start()


def _pause(target: Target, node: Node, seconds: float) -> None:
    node.process.send(signal.SIGSTOP)
    target.processes.sleep(seconds)
    node.process.send(signal.SIGCONT)


def _pause_leader(target: Target) -> None:
    _pause(target, target.store.leader(), PAUSE_SECONDS)


def _pause_follower(target: Target) -> None:
    _pause(target, target.store.other_than(target.store.leader()), LONG_PAUSE_SECONDS)


def _restart_all(target: Target) -> None:
    for node in target.store.nodes:
        target.store.stop(node)
        target.counter.wait_for_write()
        node.process.start()
        target.store.wait_until_ready()
        say(f"  {node.name} is back")


def _replace_leader(target: Target) -> None:
    leader = target.store.leader()
    target.store.remove(leader)
    target.counter.wait_for_write()
    say(f"  {leader.name} is removed")
    target.store.join(leader)


def _restore(target: Target) -> None:
    store, processes = target.store, target.processes
    # Each round begins an archive of its own, so the leader reports nothing of an earlier one.
    url = (processes.folder / f"archive-{len(target.counter.history.writes)}").as_uri()
    for node in store.nodes:
        store.stop(node)
        node.process.command = [word for word in node.process.command if not word.startswith("--archive=")] + [f"--archive={url}"]
        node.process.start()
        store.wait_until_ready()
    revision = target.counter.hold()

    def is_archived() -> bool:
        archive = store.copies(store.nodes[0]).get("archive", {})
        return bool(archive.get("url") == url and archive["backup_unix_ms"] and archive["revision"] >= revision)

    processes.wait_until("the archive has the counter", is_archived)
    for node in store.nodes:
        node.process.kill()
        shutil.rmtree(node.data)
    say("  all nodes are destroyed")
    store.restore(url)
    target.counter.resume(target.plane)
    target.churn.request_again()


def _promote(target: Target) -> None:
    standby = target.store.start_standby()

    def follows() -> bool:
        report = standby.copies(standby.nodes[0]).get("standby", {})
        return bool(report.get("state") == "following" and report["complete_unix_ms"])

    target.processes.wait_until("the standby has caught up", follows)
    standby.quorate("standby", "promote")
    say("  the standby is promoted")
    target.store.move_to(standby)


@dataclass(frozen=True)
class Fault:
    title: str
    inject: Callable[[Target], None]
    # Runs only once, and not in the short form.
    is_long: bool = False
    # etcd cannot do it, and a balancer stays with its cluster.
    is_only_for_quorate: bool = False


FAULTS = {
    "none": Fault("no fault", _nothing),
    "kill": Fault("leader killed", _kill_leader),
    "pause": Fault(f"leader paused for {PAUSE_SECONDS} s", _pause_leader),
    "restart": Fault("all nodes restarted in turn", _restart_all),
    "replace": Fault("leader removed and replaced", _replace_leader),
    "restore": Fault("all nodes destroyed, and restored from the archive", _restore, is_only_for_quorate=True),
    "promote": Fault("a standby promoted, and given the addresses", _promote, is_only_for_quorate=True),
    "long-pause": Fault(f"follower paused for {LONG_PAUSE_SECONDS} s", _pause_follower, is_long=True),
}
