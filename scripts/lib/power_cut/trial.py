"""One cluster on disks of its own, and the simulated power cuts that it goes through.

A round is one cut under load, and any further cuts that interrupt the restart. The victims of a cut
are the nodes that lose power.
"""

import json
import shutil
import signal
from contextlib import closing
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random

from launcher.node import Node
from launcher.processes import Processes, log_progress
from launcher.site import Site

from . import checks
from .file_changes import FileChanges
from .ledger import Ledger
from .load import Load
from .plan import SNAPSHOT_COUNTS, Cut, Round

# The longest time that a cut waits for the next change of a file. It is shorter than the commit
# interval, so some cuts come between two commits.
QUIET_SECONDS = 0.4
# If only a minority has lost power, the majority runs without it for this long.
MINORITY_DOWN_SECONDS = 1
TIMEOUT_FLAGS = ["--heartbeat-interval=50", "--election-timeout=500"]
# Leaves out the line that is logged for each change of a user.
LOG_LEVEL_FLAG = "--log-level=kv_node::api::etcd::auth=warn,openraft=off,info"
# A part of the line that a node logs when it restores one copy of its index from the other.
INDEX_RESTORED_MESSAGE = "restoring one copy"


@dataclass
class Counts:
    cuts: int = 0
    cuts_of_single_nodes: int = 0
    cuts_during_starts: int = 0
    # A control is an unsynced write before a cut, which shows whether the cut drops such data.
    controls: int = 0
    controls_dropped: int = 0
    acknowledged: int = 0
    indexes_restored: int = 0


class Trial:
    def __init__(
        self, program: Path, size: int, processes: Processes, random: Random, counts: Counts
    ) -> None:
        self._processes = processes
        self._random = random
        self._counts = counts

        self._cluster = Site(
            processes,
            [str(program), "node", *TIMEOUT_FLAGS, LOG_LEVEL_FLAG],
            [f"n{number + 1}" for number in range(size)],
        )
        self._cluster.attach_loop_disks()
        self._nodes = self._cluster.nodes
        self._cluster.ready_poll_seconds = 0.05

        # Records what the cluster must contain, given its responses to the load.
        self._ledger = Ledger()
        self._load = Load(self._nodes, self._ledger, Random(random.random()))
        processes.checks.append(lambda: checks.require_no_damaged_store(self._nodes))

    def run(self, rounds: list[Round]) -> None:
        self._cluster.start({"snapshot-count": min(SNAPSHOT_COUNTS)})
        # The logs must be purged before the first cut. Otherwise a node could hide the loss of its
        # store by rebuilding it from the log.
        # Without `writes_keys`, the load would change only leases and users.
        with self._load.writing(writes_keys=True):
            self._processes.wait_until("all logs are purged", self._are_logs_purged)

        for planned_round in rounds:
            self._run_round(planned_round)

    def add_final_counts(self) -> None:
        self._counts.acknowledged += self._ledger.acknowledged
        for log in self._processes.folder.glob("*.log"):
            self._counts.indexes_restored += log.read_text(errors="replace").count(
                INDEX_RESTORED_MESSAGE
            )

    def keep_evidence(self, out: Path) -> None:
        """Kills the cluster, and saves the ledger and the nodes' data for debugging a failure."""
        self._cluster.kill()
        out.mkdir()
        (out / "expected.json").write_text(json.dumps(asdict(self._ledger), indent=1))

        for node in self._nodes:
            # `store.reserve` only reserves disk space, and holds no data.
            for folder in filter(Path.exists, [node.data, self._store_copy_path(node)]):
                shutil.copytree(
                    folder, out / folder.name, ignore=shutil.ignore_patterns("store.reserve")
                )

    def _are_logs_purged(self) -> bool:
        response = self._nodes[0].client().call_once("GET", "/v1/cluster")
        return response.is_ok and all(
            member.get("node") and member["node"]["log"]["first"] > 1
            for member in response.json()["members"]
        )

    def _run_round(self, planned_round: Round) -> None:
        cut = planned_round.cut_under_load
        acknowledged_goal = self._ledger.acknowledged + planned_round.requests
        with self._load.writing(planned_round.writes_keys):
            self._cluster.wait_until(
                "writes are acknowledged", lambda: self._ledger.acknowledged >= acknowledged_goal
            )
            self._processes.sleep(planned_round.load_seconds)

            with closing(FileChanges(self._nodes[cut.victims[0]].data / "store")) as changes:
                changes.wait_for_count(cut.file_changes, QUIET_SECONDS)
                self._cut_power(cut, "under load")
            has_majority_survived = 2 * len(cut.victims) < len(self._nodes)
            if has_majority_survived:
                self._processes.sleep(MINORITY_DOWN_SECONDS)

            # The load is only told to stop, and not waited for: a node without a quorum holds its
            # clients' requests until the others are back.
            self._load.stopping.set()
            for next_cut in planned_round.cuts_during_starts:
                self._interrupt_start(next_cut)
            self._start_victims(cut)
            self._cluster.wait_until_ready()

        checks.require_no_data_loss(self._cluster, self._ledger)
        self._processes.check()

    def _interrupt_start(self, cut: Cut) -> None:
        node = self._nodes[cut.victims[0]]
        with closing(FileChanges(node.data)) as changes:
            self._start_victims(cut)
            self._processes.wait_until(
                f"{node.name} starts",
                lambda: changes.wait_for_count(cut.file_changes, QUIET_SECONDS) or node.is_ready(),
                poll_seconds=0.001,
            )
            self._cut_power(cut, "during the start")
        self._counts.cuts_during_starts += 1

    def _cut_power(self, cut: Cut, when: str) -> None:
        victims = [self._nodes[index] for index in cut.victims]
        for node in victims:
            node.process.check()

        # The nodes are killed first, because in a real power cut they never see I/O errors. Not
        # waiting for their exit lets the cut interrupt a sync.
        for node in victims:
            node.process.send(signal.SIGKILL)
        for node in victims:
            if cut.writes_some_pages:
                # Waits for the exit, so that the files no longer change.
                node.process.kill()
                # Writes a random half of the dirty pages, as the kernel may do at any time.
                self._cluster.disks[node].write_some_pages(Random(self._random.random()))
            if cut.commits_journal:
                # Makes renames and deletions durable, but not the contents of files.
                self._cluster.disks[node].commit_journal()
            self._cluster.disks[node].cut_power()

        self._counts.cuts += 1
        self._counts.cuts_of_single_nodes += len(self._nodes) == 1
        names = ", ".join(node.name for node in victims)
        log_progress(f"cut {self._counts.cuts}: {names} of {len(self._nodes)}, {when}")

        for node in victims:
            node.process.kill()
            with node.process.log.open("a") as log:
                log.write(f"--- cut {self._counts.cuts}, {when}: {cut}\n")
            self._power_on(node)

    def _power_on(self, node: Node) -> None:
        self._counts.controls_dropped += self._cluster.disks[node].power_on()
        self._counts.controls += 1
        # Keeps a copy of the store, because a start that goes wrong may destroy the evidence.
        shutil.rmtree(self._store_copy_path(node), ignore_errors=True)
        if (node.data / "store").exists():
            shutil.copytree(node.data / "store", self._store_copy_path(node))

    def _start_victims(self, cut: Cut) -> None:
        for index in cut.victims:
            self._cluster.start_node(self._nodes[index], {"snapshot-count": cut.snapshot_count})

    def _store_copy_path(self, node: Node) -> Path:
        return self._processes.folder / f"{node.name}-store-after-cut"
