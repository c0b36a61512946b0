"""scripts/bench-stages: divides the leader's CPU time among its stages, by the stacks of a profile.

A stage is a thread or task that does one thing at a time, or the code that holds a lock.
"""

import re
import shutil
import signal
import subprocess
import sys
from argparse import Namespace
from dataclasses import dataclass
from pathlib import Path

from launcher import binaries
from launcher.processes import Failure, UsageError, output_of

from .cluster import MeasuredCluster, start_empty_cluster
from .command_line import Parser, decimal_text, print_progress, run_benchmark
from .load import run_load
from .usage import cpu_seconds, describe_machine

CLIENTS = 512
# Release builds have no frame pointers, so perf copies the stack with each sample.
PERF_OPTIONS = ["--freq=1000", "--call-graph=dwarf,32768", "--mmap-pages=16M"]
PUT, READ = "put", "read"


@dataclass(frozen=True)
class Stage:
    title: str
    # Matches a sample that has the name of its thread in the first line, and then its stack.
    # A method appears there as `<path::Type>::method`.
    pattern: str
    # The loads that use the stage. It must appear in their profiles.
    loads: tuple[str, ...]


STAGES = [
    Stage("the Raft task", r"raft_core::RaftCore", (PUT, READ)),
    Stage("applying entries", r"sm::worker::Worker", (PUT,)),
    Stage("the log's thread", r"\Awal\s", (PUT,)),
    Stage("the store's writer", r"\Astore-writer\s", (PUT,)),
    Stage(
        "connections to the followers, together",
        r"h2::client::|replication::ReplicationCore",
        (PUT, READ),
    ),
    Stage("calls from the followers, together", r"HttpServer>::run_http2|PeerServer", (PUT,)),
    Stage("batching writes or reads", r"write::submit::\w+_batch|ReadIndexWorker", (PUT, READ)),
    Stage("the state's lock, held exclusively", r"Store>::apply_entries", (PUT,)),
    Stage("the state's lock, shared among reads", r"LiveGeneration>::plan_read", (READ,)),
    Stage("the log's lock", r"kv_wal::wal::Wal>::", (PUT,)),
]


@dataclass(frozen=True)
class Profile:
    # The leader's CPU time per request.
    total_us: float
    samples: list[str]

    def cpu_us(self, stage: Stage) -> float:
        count = sum(1 for sample in self.samples if re.search(stage.pattern, sample))
        if not count:
            raise Failure(f"no sample matches {stage.pattern!r}: the build may lack this symbol")
        return self.total_us * count / len(self.samples)


def main(description: str) -> int:
    parser = Parser(description)
    parser.add_argument("--seconds", type=decimal_text, default="10")
    return run_benchmark(_measure, parser.parse_args(sys.argv[1:]))


def _measure(args: Namespace) -> None:
    if not shutil.which("perf"):
        raise UsageError("perf is missing: install the Debian package linux-perf")

    quorate = binaries.quorate()
    with start_empty_cluster([str(quorate), "node"], quorate) as cluster:
        run_load(cluster.command("bench", "put", "--total", 1, "--fill"))
        profiles = {load: _profile(cluster, quorate, load, args.seconds) for load in (PUT, READ)}
    print(f"{describe_machine()}\n\n{summary(profiles)}")


def _profile(cluster: MeasuredCluster, quorate: Path, load: str, seconds: str) -> Profile:
    print_progress(f"profiling the leader: {load}")
    leader = cluster.leader()
    targets = [node for node in cluster.nodes if (node is leader) == (load == READ)]
    command = [
        *(str(quorate), "bench", "put" if load == PUT else "range"),
        f"--clients={CLIENTS}",
        f"--duration={seconds}s",
        f"--endpoints={','.join(node.client_url for node in targets)}",
    ]

    pid, file = leader.process.pid, cluster.processes.folder / f"{load}.perf"
    record = ["perf", "record", *PERF_OPTIONS, f"-p{pid}", f"-o{file}"]
    with subprocess.Popen(record) as perf:
        try:
            cpu_before = cpu_seconds(pid)
            result = run_load(command)
            cpu_used = cpu_seconds(pid) - cpu_before
            if perf.poll() is not None:
                raise Failure("perf has ended before the load, see its message above")
        finally:
            perf.send_signal(signal.SIGINT)
    if result["errors"] or cluster.leader() is not leader:
        raise Failure("requests have failed, or the leader has changed")

    stacks = output_of(["perf", "script", f"-i{file}", "--fields=comm,ip,sym", "--no-inline"])
    return Profile(cpu_used * 1e6 / result["ops"], stacks.strip().split("\n\n"))


def summary(profiles: dict[str, Profile]) -> str:
    costs = {
        load: {stage: profile.cpu_us(stage) for stage in STAGES if load in stage.loads}
        for load, profile in profiles.items()
    }

    rows = [["stage", *(f"CPU µs per {load}" for load in costs)], ["---"] * (len(costs) + 1)]
    for stage in STAGES:
        cells = (f"{cost[stage]:.2f}" if stage in cost else "" for cost in costs.values())
        rows.append([stage.title, *cells])
    rows.append(["the whole leader", *(f"{each.total_us:.1f}" for each in profiles.values())])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
