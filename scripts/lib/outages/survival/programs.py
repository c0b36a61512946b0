"""Starts the clients, gives their cues, and reads their reports. See ../programs/runner.py.

Each client runs several uses, each of which makes one kind of call. A cue is a file whose creation
tells them to make their next call.
"""

from base64 import b64decode
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from launcher.network import CLIENT_PORT, ROUTER_ADDRESS
from launcher.node import Node
from launcher.processes import ROOT, Process, log_progress, output_of

from . import comparison
from .deployment import PASSWORD, Deployment

SCRIPTS_LIB_DIR = ROOT / "scripts/lib"
RUST_CLIENT = "etcd-client"
CLIENTS = ["etcdctl", "grpcio", "python-etcd3", "aetcd", "etcd3gw", RUST_CLIENT]
CLIENTS_WITHOUT_TLS = ["aetcd", RUST_CLIENT]
# Blocking uses wait until their key is deleted. The first two begin before a compaction, so they
# cannot resume at the revision at which they began.
BLOCKING_USES_BEFORE_COMPACTION = ["watch", "lock"]
BLOCKING_USES = [*BLOCKING_USES_BEFORE_COMPACTION, "first-event", "election"]


def install(clients: Collection[str]) -> Path:
    options = [] if RUST_CLIENT in clients else ["--without-rust"]
    return Path(
        output_of([SCRIPTS_LIB_DIR / "outages/programs/install", *options]).splitlines()[-1]
    )


@dataclass
class UseState:
    name: str
    # The cue of the call that is in progress.
    pending_cue: str | None = None
    was_served: bool = False
    has_ended: bool = False
    # None if the use has survived. The default stays if it never reports its end.
    problem: str | None = "is silent"
    written_keys: list[str] = field(default_factory=list)

    def record(self, event: str, detail: str) -> None:
        if event == "calls":
            self.pending_cue = detail
        elif event == "served":
            self.pending_cue = None
            self.was_served = True
        elif event == "wrote":
            self.written_keys.append(detail)
        elif event == "survived":
            self.end(problem=None)
        else:
            # The event is "failed". With the cue, this reads like "during the fault: …".
            self.end(f"{self.pending_cue} the fault: {detail}" if self.pending_cue else detail)

    def end(self, problem: str | None) -> None:
        self.pending_cue = None
        self.has_ended = True
        self.problem = problem


class Programs:
    """All uses of some clients, at `node` or at the proxy."""

    def __init__(self, deployment: Deployment, node: Node, clients: Collection[str]) -> None:
        self.deployment = deployment
        self.node = node
        # By client and name, such as "etcdctl read". They are updated during every wait.
        self.uses: dict[str, UseState] = {}
        self._clients = [
            client
            for client in clients
            if not (deployment.setup.is_secure and client in CLIENTS_WITHOUT_TLS)
        ]
        self._started_clients: set[str] = set()
        self._bytes_read: dict[Process, int] = {}
        deployment.processes.checks.append(self._read_reports)

    def start(self, clients_dir: Path, variables: Mapping[str, str]) -> None:
        """Starts the clients, and waits until each use was served, is blocked, or has failed."""
        # The awaited keys have the form /locks/NAME/key, so that every client sees a lock that is
        # held: python-etcd3 looks below /locks/, and etcd's own locks look below NAME/.
        keys = ["/existing", *self._awaited_keys()]
        self._run_txn([f"put {key} old" for key in keys])
        baseline_watches = self.deployment.count_watches()

        variables = {**variables, **self._client_environment()}
        for client in self._clients:
            self._bytes_read[self._start_client(client, clients_dir, variables)] = 0
        self.deployment.wait_until(
            "all clients have started", lambda: len(self._started_clients) == len(self._clients)
        )
        self._wait_for_watches(BLOCKING_USES_BEFORE_COMPACTION, baseline_watches)
        self._compact()

        self.give_cue("before")
        calling_uses = [use for use in self.uses.values() if use.name not in BLOCKING_USES]
        self.deployment.wait_until(
            "all uses are served",
            lambda: all(use.was_served or use.has_ended for use in calling_uses),
        )
        self._wait_for_watches(BLOCKING_USES, baseline_watches)

    def give_cue(self, name: str, clients: Collection[str] = CLIENTS) -> None:
        log_progress(f"cue {name}: {', '.join(clients)}")
        for client in clients:
            (self.deployment.processes.folder / f"{client}.{name}").touch()

    def unblock_uses(self) -> None:
        """Gives the last cue, and deletes the keys that watches, locks and elections wait for.

        A use that has reported success before this counts as failed, because it should still be
        waiting.
        """
        self._read_reports()
        for use in self.uses.values():
            if use.problem is None:
                use.end("has ended too early")

        self.give_cue("after")
        self._run_txn([f"del {key}" for key in self._awaited_keys()])

    def running_uses(self) -> set[str]:
        return {title for title, use in self.uses.items() if not use.has_ended}

    def wrong_writes(self) -> list[str]:
        acknowledged = [key for use in self.uses.values() for key in use.written_keys]
        stored = self.deployment.etcdctl_json("get /writes/ --prefix").get("kvs", [])
        log_progress(f"{len(acknowledged)} writes were acknowledged, and {len(stored)} executed")

        versions = {b64decode(entry["key"]).decode(): entry["version"] for entry in stored}
        return comparison.wrong_writes(versions, acknowledged)

    def _awaited_keys(self) -> list[str]:
        return [f"/locks/{client}-{name}/key" for client in self._clients for name in BLOCKING_USES]

    def _run_txn(self, operations: list[str]) -> None:
        # etcdctl reads comparisons, success and failure operations, each ended by an empty line.
        self.deployment.etcdctl("txn", "\n" + "\n".join(operations) + "\n\n\n")

    def _compact(self) -> None:
        """Adds revisions and compacts up to the last, beyond where the open watches began."""
        revisions = [
            self.deployment.etcdctl_json("put /other value")["header"]["revision"] for _ in range(3)
        ]
        self.deployment.etcdctl(f"compaction {revisions[-1]} --physical")

    def _wait_for_watches(self, names: list[str], baseline_watches: int) -> None:
        """Waits until these uses are blocked, which shows as one watch for each on the members."""
        waiting = [use for use in self.uses.values() if use.name in names]
        self.deployment.wait_until(
            f"these uses wait: {', '.join(names)}",
            lambda: (
                self.deployment.count_watches()
                >= baseline_watches + sum(not use.has_ended for use in waiting)
            ),
        )

    def _client_environment(self) -> dict[str, str]:
        deployment = self.deployment
        host = ROUTER_ADDRESS if deployment.setup.has_proxy else self.node.host
        variables = {
            "ENDPOINT": f"{host}:{CLIENT_PORT}",
            "ETCDCTL": str(deployment.etcd.with_name("etcdctl")),
            # Before etcd 3.7, an ordinary read is the reference for RangeStream.
            "HAS_RANGE_STREAM": "1" if deployment.has_range_stream() else "",
            # One thread and fewer collections make the many starts of etcdctl cheaper.
            "GOMAXPROCS": "1",
            "GOGC": "400",
            "PYTHONPATH": str(SCRIPTS_LIB_DIR),
        }
        if deployment.credentials:
            variables |= {
                f"CLIENT_{name.upper()}": str(file)
                for name, file in deployment.credentials.flags.items()
            }
            variables["CLIENT_PASSWORD"] = PASSWORD
        return variables

    def _start_client(
        self, client: str, clients_dir: Path, variables: Mapping[str, str]
    ) -> Process:
        if client == RUST_CLIENT:
            command = [str(clients_dir / "rust/debug/outage-client")]
        else:
            module = f"outages.programs.with_{client.replace('-', '_')}"
            command = [str(clients_dir / "python/bin/python"), "-m", module]

        processes = self.deployment.processes
        return processes.start(
            client, *command, CLIENT=client, CUES=str(processes.folder / client), **variables
        )

    def _read_reports(self) -> None:
        for process, offset in self._bytes_read.items():
            *lines, _incomplete = process.log.read_bytes()[offset:].split(b"\n")
            for line in lines:
                self._bytes_read[process] += len(line) + 1
                self._record(process.name, line.decode(errors="replace"))

    def _record(self, client: str, line: str) -> None:
        if line.startswith("uses:"):
            self.uses |= {f"{client} {name}": UseState(name) for name in line.split()[1:]}
            self._started_clients.add(client)
        elif line.startswith("@ "):
            _, name, event, detail = line.split(" ", 3)
            self.uses[f"{client} {name}"].record(event, detail)
            if event == "failed":
                log_progress(f"{client} {name} failed: {detail}")
