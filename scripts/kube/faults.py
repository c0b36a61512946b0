"""What is done to the nodes. After each fault, all of them run again."""

import signal
from collections.abc import Callable
from dataclasses import dataclass

from .load import Counter
from .processes import Processes, say
from .store import Node, Store

QUIET_SECONDS = 3
PAUSE_SECONDS = 5
# Longer than the 40 s after which the API server gives up a silent connection.
LONG_PAUSE_SECONDS = 60


@dataclass(frozen=True)
class Target:
    store: Store
    counter: Counter
    processes: Processes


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


@dataclass(frozen=True)
class Fault:
    title: str
    inject: Callable[[Target], None]
    # Runs only once, and not in the short form.
    is_long: bool = False


FAULTS = {
    "none": Fault("no fault", _nothing),
    "kill": Fault("leader killed", _kill_leader),
    "pause": Fault(f"leader paused for {PAUSE_SECONDS} s", _pause_leader),
    "restart": Fault("all nodes restarted in turn", _restart_all),
    "replace": Fault("leader removed and replaced", _replace_leader),
    "long-pause": Fault(f"follower paused for {LONG_PAUSE_SECONDS} s", _pause_follower, is_long=True),
}
