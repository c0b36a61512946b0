"""The rule for clients: a program that survives an outage on etcd survives it on Quorate.

Each use of each client is a program (see programs/uses.py). All of them have the same member as their only endpoint, and calls have fixed
times within a fault, so that no outcome depends on a client's choice of an endpoint, or on a race with a timeout.
"""

import math
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from launcher.client import encoded
from launcher.node import Node
from launcher.processes import Failure, Process, Stuck, output_of

from .trio import Trio

PROGRAMS = Path(__file__).with_name("programs")
CLIENTS = ["etcdctl", "python-etcd3", "aetcd", "etcd3gw", "etcd-client"]
WAITING = ["watch", "lock"]
# etcd3gw cannot wait for a lock.
USES = [(client, use) for client in CLIENTS for use in [*WAITING, "lease", "read", "write"] if (client, use) != ("etcd3gw", "lock")]

FAULT_SECONDS = 8
# etcdctl repeats its calls, and makes them as soon as the member has noticed the fault.
ETCDCTL_CALLS_AT_SECONDS = 3
# The other clients try once, and etcd holds a request for 7 s. That must include the recovery.
OTHER_CALLS_AT_SECONDS = 6
# A program that has not ended this long after the recovery is silent.
SILENT_SECONDS = 20

Use = tuple[str, str]
# Why each use has failed, or None if it has survived.
Outcomes = Mapping[Use, str | None]


def install() -> Path:
    return Path(output_of([PROGRAMS / "install"]).splitlines()[-1])


class Programs:
    """All uses, at one member."""

    def __init__(self, trio: Trio, node: Node, installed: Path, etcd: Path) -> None:
        self.trio = trio
        self.node = node
        watches = self._watches() + sum(use in WAITING for _, use in USES)
        self._processes = {use: self._start(use, installed, etcd) for use in USES}
        self.cue("before")
        calling = [process for (_, use), process in self._processes.items() if use not in WAITING]
        trio.wait_until("all programs are served", lambda: all("served" in process.log.read_text() for process in calling))
        trio.wait_until("all watches and locks wait", lambda: self._watches() >= watches)
        for process in self._processes.values():
            process.may_exit = True

    def cue(self, name: str, clients: Iterable[str] = CLIENTS) -> None:
        for client in clients:
            (self.trio.processes.folder / f"{client}.{name}").touch()

    def compact(self) -> None:
        """Removes the revisions at which the watches began."""
        revisions = [self._call("kv/put", key=encoded("other"))["header"]["revision"] for _ in range(3)]
        self._call("kv/compaction", revision=revisions[-1], physical=True)

    def finish(self) -> Outcomes:
        """Gives each program what it waits for."""
        early = {use for use, process in self._processes.items() if process.exit_code == 0}
        self.cue("after")
        for use in USES:
            if use[1] in WAITING:
                self._call("kv/deleterange", key=encoded(_key(use)))
        with suppress(Stuck):
            processes = self._processes.values()
            self.trio.processes.wait_until("all programs have ended", lambda: all(map(Process.has_exited, processes)), seconds_max=SILENT_SECONDS)
        return {use: "has ended too early" if use in early else _problem(process) for use, process in self._processes.items()}

    def _start(self, use: Use, installed: Path, etcd: Path) -> Process:
        client, name = use
        self._call("kv/put", key=encoded(_key(use)), value=encoded("old"))
        in_python = [installed / "python/bin/python", "-u", PROGRAMS / "uses.py", client]
        program = [installed / "rust/debug/outage-client"] if client == "etcd-client" else in_python
        arguments = [name, f"{self.node.host}:{self.node.client_port}", _key(use), self.trio.processes.folder / client]
        return self.trio.processes.start(f"{client}-{name}", *program, *arguments, ETCDCTL=str(etcd.with_name("etcdctl")))

    def _call(self, method: str, **request: object) -> Any:
        return self.node.call(method, request).json()

    def _watches(self) -> int:
        watches = self.node.metric("etcd_debugging_mvcc_watcher_total")
        if math.isnan(watches):
            raise Failure(f"{self.node.name} does not count its watches")
        return int(watches)


def _key(use: Use) -> str:
    """Every client can take this for the holder of a lock: python-etcd3 needs the prefix, and etcd's own locks a last part."""
    return f"/locks/{'-'.join(use)}/key"


def _problem(process: Process) -> str | None:
    if not process.has_exited():
        return "is silent"
    return None if process.exit_code == 0 else process.last_lines().rpartition("\n")[2] or f"exit code {process.exit_code}"


def _call_during_fault(programs: Programs) -> None:
    began = time.monotonic()
    for seconds, clients in [(ETCDCTL_CALLS_AT_SECONDS, ["etcdctl"]), (OTHER_CALLS_AT_SECONDS, CLIENTS), (FAULT_SECONDS, [])]:
        programs.trio.processes.sleep(began + seconds - time.monotonic())
        programs.cue("during", clients)


def _lose_quorum(programs: Programs, *, restarts: bool = False) -> None:
    trio = programs.trio
    others = [node for node in trio.nodes if node is not programs.node]
    for node in others:
        node.process.kill()
    if restarts:
        trio.stop(programs.node)
        trio.start_node(programs.node)
    _call_during_fault(programs)
    for node in others:
        trio.start_node(node)


def _cut_off(programs: Programs) -> None:
    programs.trio.cut_links(programs.node)
    _call_during_fault(programs)
    programs.trio.repair()


def _restart_in_turn(programs: Programs) -> None:
    """The calls are made once the leader has stopped. The programs' member is the last."""
    trio, leader = programs.trio, programs.trio.leader()
    for node in sorted(trio.nodes, key=lambda node: (node is not leader, node is programs.node)):
        trio.stop(node)
        programs.cue("during")
        trio.start_node(node)
        trio.wait_for(node)


CONTROL = "none"
OUTAGES: dict[str, Callable[[Programs], None]] = {
    CONTROL: lambda programs: programs.cue("during"),
    "lost-quorum": _lose_quorum,
    "cut-off": _cut_off,
    "rolling-restart": _restart_in_turn,
    "restart-without-quorum": lambda programs: _lose_quorum(programs, restarts=True),
}


def outcomes_of(outage: str, trio: Trio, installed: Path, etcd: Path) -> Outcomes:
    """Starts the cluster, and the programs at a follower."""
    trio.start_all()
    programs = Programs(trio, trio.other_than(trio.leader()), installed, etcd)
    programs.compact()
    OUTAGES[outage](programs)
    trio.wait_until_ready()
    return programs.finish()


def violations(outage: str, on_etcd: Outcomes, on_quorate: Outcomes) -> list[str]:
    """A comparison that shows nothing is a violation too."""
    survivors = [use for use, problem in on_etcd.items() if not problem]
    found = [f"{' '.join(use)} survives only on etcd: {on_quorate[use]}" for use in survivors if on_quorate[use]]
    if outage == CONTROL:
        found += [f"{' '.join(use)} fails on etcd without a fault: {problem}" for use, problem in on_etcd.items() if problem]
    if not survivors:
        found.append("nothing survives on etcd")
    return [f"{outage}: {violation}" for violation in found]


def cell(on_etcd: str | None, on_quorate: str | None) -> str:
    """Names the stores on which a use has survived."""
    if on_quorate:
        return "neither" if on_etcd else "ONLY ETCD"
    return "Quorate" if on_etcd else "both"
