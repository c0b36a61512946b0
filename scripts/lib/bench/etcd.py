"""scripts/bench-etcd: the same loads on two clusters.

The candidate is built from this source tree. The baseline is etcd or another build of Quorate.
"""

import os
import sys
from argparse import Namespace
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from launcher import binaries
from launcher.node import Credentials, Node, flag_arguments
from launcher.processes import HOST, ROOT, Failure, output_of, temporary_folder

from . import independent
from .chart import chart
from .cluster import MeasuredCluster, start_empty_cluster
from .command_line import Parser, decimal_text, int_at_least, print_progress, run_benchmark
from .comparison import PUT_AT_LEADER, ClusterResults, floor_summary, table
from .floor import FloorBenchmark
from .load import LoadResult, run_load
from .usage import describe_machine

PODS = 20_000
TRAINING_PODS = 3000
POD_UPDATES = "updates of pods under 3 watches, 128"
IDLE = "idle, per second"
LIGHT_LOAD = "20 writes/s with watches and leases"
LARGE_VALUES = "first 1,200 writes of 64 kB, 16"
# The number of leases that are kept alive.
LIGHT_LOAD_LEASES = 10
# `quorate bench` numbers its 100,000 keys with 18 digits, so each prefix covers 100 of them.
QUOTA_PREFIXES = [f"quorate-bench/{number:016}" for number in range(1000)]
# The arguments of `quorate bench` for each load. A number after a comma in the name is the number
# of clients.
LOADS = {
    # The light loads come first, so that they do not pay for the background work that heavier ones
    # leave behind.
    IDLE: "",
    "20 puts/s": "put --clients 1 --rate 20",
    LIGHT_LOAD: "watch --watchers 1 --idle 50 --writers 1 --conns 3 --rate 20",
    LARGE_VALUES: "put --clients 16 --value-size 65536 --total 1200",
    # Unlike the next load, whose client talks to a follower, this one talks to the leader.
    PUT_AT_LEADER: "put --clients 1",
    "put, 1 client": "put --clients 1",
    "put, 32": "put --clients 32",
    "put, 128": "put --clients 128",
    "put, 512": "put --clients 512",
    "create, 16 clients, 2 kB": "create --clients 16 --value-size 2000",
    "read, then write if unchanged, 16": "update --clients 16",
    # As in `benchmark stm` of etcd.
    "read, then write if unchanged, 10,000 keys, 16": "update --clients 16 --key-count 10000",
    "conflicting transactions, 16": "update --clients 16 --key-count 16 --value-size 8",
    "one lock, 8": "lock --clients 8",
    "renewals of leases, 32": "lease --clients 32 --total 32",
    "linearizable range, 1": "range --consistency l --clients 1",
    "linearizable range, 128": "range --consistency l --clients 128",
    "serializable range, 1": "range --consistency s --clients 1",
    "serializable range, 128": "range --consistency s --clients 128",
    "mixed (10 % put), 128": "mixed --write-percent 10 --clients 128",
    "events to 10 watchers, 32 writers": "watch --watchers 10 --writers 32",
    POD_UPDATES: f"kube update --pods {PODS}",
}
# The loads that collect the profile for profile-guided optimization. Their sizes and numbers of
# clients differ from those above, so that a packaged build is not measured on its own training.
TRAINING_LOADS = [
    "put --clients 1 --value-size 90",
    "put --clients 5 --value-size 700",
    "put --clients 70 --value-size 1200",
    "put --clients 4 --value-size 20000",
    "create --clients 9 --value-size 500",
    "update --clients 1 --value-size 1500",
    "update --clients 24 --key-count 100 --value-size 40",
    "lock --clients 3",
    "lease --clients 12 --total 50",
    "range --consistency l --clients 2",
    "range --consistency l --clients 40",
    "range --consistency s --clients 20",
    "mixed --write-percent 30 --clients 48",
    "watch --watchers 4 --writers 12",
    f"kube update --pods {TRAINING_PODS}",
]
# Each cluster has an address of its own, so that both can run at once.
BASELINE_HOST = "127.0.0.2"
# The addresses of the additional clusters for a load that needs an empty store.
EMPTY_CLUSTER_HOSTS = {HOST: "127.0.0.3", BASELINE_HOST: "127.0.0.4"}


@dataclass(eq=False)
class ClusterSetup:
    """One of the two clusters that are compared: how to start it, and its results."""

    title: str
    node_command: list[str]
    client: Path
    host: str
    # How many simulated browsers keep the nodes' web console open during the loads.
    consoles: int = 0
    credentials: Credentials | None = None
    has_users: bool = False
    has_quotas: bool = False
    # Sends the loads instead of `quorate bench`.
    generator: Path | None = None
    results: ClusterResults = field(default_factory=ClusterResults)
    # Measures the least that a replicated write can cost on this machine, after each run of the
    # load PUT_AT_LEADER. None if that is not measured.
    floor: FloorBenchmark | None = None
    floor_results: list[LoadResult] = field(default_factory=list)


def main(description: str) -> int:
    if sys.argv[1:2] == ["--kube"]:
        os.execv(sys.executable, [sys.executable, str(ROOT / "scripts/bench-kube"), *sys.argv[2:]])
    args = parse(description, sys.argv[1:])
    return run_benchmark(_collect_pgo_profile if args.train else _compare, args)


def parse(description: str, words: list[str]) -> Namespace:
    parser = Parser(description)
    add = parser.add_argument
    add("--against", metavar="REVISION")
    add("--rounds", type=int_at_least(1), default=5)
    add("--seconds", type=decimal_text, default="5")
    add("--loads", action="append")
    # A flag for the candidate's nodes, such as --audit-log=FILE.
    add("--flag", action="append", default=[])
    add("--consoles", type=int_at_least(0), default=0)
    add("--chart", type=Path, metavar="FILE")
    for switch in ("interleave", "together", "tls", "users", "quotas", "independent", "train"):
        add(f"--{switch}", action="store_true")
    args = parser.parse_args(_join_flag_values(words))

    filters = args.loads or [""]
    known = [name for name in LOADS if not args.independent or independent.can_send(LOADS[name])]
    args.loads = [name for name in known if any(text in name for text in filters)]
    if not args.loads:
        parser.error(
            f'no load contains "{" ".join(filters)}" in its name. There are: {"; ".join(known)}'
        )
    return args


def _join_flag_values(words: list[str]) -> list[str]:
    """Turns `--flag VALUE` into `--flag=VALUE`.

    argparse accepts a value that begins with a dash only after `=`.
    """
    joined: list[str] = []
    for word in words:
        if joined[-1:] == ["--flag"]:
            joined[-1] += f"={word}"
        else:
            joined.append(word)
    return joined


def _compare(args: Namespace) -> None:
    quorate = binaries.quorate()
    candidate = ClusterSetup(
        "Quorate", [str(quorate), "node", *args.flag], quorate, HOST, consoles=args.consoles
    )
    candidate.has_quotas = args.quotas
    if args.against or os.environ.get("AGAINST_BINARY"):
        title, program = binaries.baseline_build(args.against)
        baseline = ClusterSetup(title, [str(program), "node"], quorate, BASELINE_HOST)
    else:
        program = binaries.etcd(version=None)
        baseline = ClusterSetup(
            f"etcd {binaries.version_of_etcd(program)}", [str(program)], quorate, BASELINE_HOST
        )
    generator = independent.generator() if args.independent else None
    for setup in (baseline, candidate):
        setup.has_users = args.users
        setup.generator = generator

    with temporary_folder("bench") as folder:
        if PUT_AT_LEADER in args.loads and not args.together:
            candidate.floor = FloorBenchmark(folder)
        if args.tls:
            _use_tls([baseline, candidate], quorate, folder / "certs")
        if args.interleave or args.together:
            _measure_interleaved(baseline, candidate, args)
        else:
            _measure_sequentially(baseline, candidate, args)

    print(f"{describe_machine()}\n")
    print(table(baseline.title, baseline.results, candidate.results))
    if candidate.floor:
        print(floor_summary(candidate.floor_results, candidate.results))
    if args.chart:
        loads = saturating_loads(args.loads)
        args.chart.write_text(
            chart(baseline.title, baseline.results, candidate.results, loads), encoding="utf-8"
        )


def saturating_loads(loads: list[str]) -> list[str]:
    """Leaves out the loads with a fixed rate, whose throughput says nothing about a store."""
    return [load for load in loads if load != IDLE and "--rate" not in LOADS[load].split()]


def _collect_pgo_profile(args: Namespace) -> None:
    """Collects the profile for profile-guided optimization.

    Runs the training loads on an instrumented build, in plain text and with TLS and users.
    """
    quorate = binaries.quorate()
    generator = independent.generator() if args.independent else None
    plain = ClusterSetup("plain text", [str(quorate), "node"], quorate, HOST)
    secure = ClusterSetup(
        "TLS and users", [str(quorate), "node"], quorate, BASELINE_HOST, has_users=True
    )

    with temporary_folder("bench") as folder:
        _use_tls([secure], quorate, folder / "certs")
        for setup in (plain, secure):
            print_progress(f"training: {setup.title}")
            with _start_filled_cluster(setup) as cluster:
                _create_pods(cluster, TRAINING_PODS)
                for load in TRAINING_LOADS:
                    print_progress(f"  {load}")
                    cluster.measure(load, args.seconds)
                    if generator and independent.can_send(load):
                        cluster.measure(load, args.seconds, generator=generator)
                    # A single client takes another path at the leader than at a follower.
                    if "--clients 1 " in f"{load} ":
                        cluster.measure(load, args.seconds, at_leader=True)
                # A process that is killed writes no profile.
                for node in cluster.nodes:
                    cluster.processes.cleanups.append(node.process.terminate)


def _use_tls(setups: list[ClusterSetup], quorate: Path, certs: Path) -> None:
    """The nodes require certificates, from clients and from each other."""
    hosts = ",".join(["localhost", *EMPTY_CLUSTER_HOSTS, *EMPTY_CLUSTER_HOSTS.values()])
    output_of([quorate, "certs", certs, "--host", hosts])

    files = {
        "cert-file": certs / "server.pem",
        "key-file": certs / "server-key.pem",
        "trusted-ca-file": certs / "client-ca.pem",
        "peer-cert-file": certs / "peer.pem",
        "peer-key-file": certs / "peer-key.pem",
        "peer-trusted-ca-file": certs / "peer-ca.pem",
    }
    for setup in setups:
        setup.node_command += [
            *flag_arguments(files),
            "--client-cert-auth",
            "--peer-client-cert-auth",
        ]
        setup.credentials = Credentials(
            certs / "client-ca.pem", certs / "user-root.pem", certs / "user-root-key.pem"
        )


def _round_titles_and_orders(
    baseline: ClusterSetup, candidate: ClusterSetup, count: int
) -> Iterator[tuple[str, list[ClusterSetup]]]:
    """The order alternates, because the second cluster runs on a warmer machine whose disk may
    still be busy.
    """
    for number in range(1, count + 1):
        yield (
            f"round {number} of {count}",
            [baseline, candidate] if number % 2 else [candidate, baseline],
        )


def _measure_sequentially(baseline: ClusterSetup, candidate: ClusterSetup, args: Namespace) -> None:
    """Starts new clusters in each round, and runs only one of them at a time."""
    for title, order in _round_titles_and_orders(baseline, candidate, args.rounds):
        for setup in order:
            print_progress(f"{title}: {setup.title}")
            with _start_filled_cluster(setup) as cluster:
                for load in args.loads:
                    _measure_and_record(setup, cluster, load, args.seconds)


def _measure_interleaved(baseline: ClusterSetup, candidate: ClusterSetup, args: Namespace) -> None:
    """Keeps both clusters running, and runs each load on both: in turn, or at once (--together)."""
    with (
        ThreadPoolExecutor() as pool,
        _start_filled_cluster(baseline) as baseline_cluster,
        _start_filled_cluster(candidate) as candidate_cluster,
    ):
        clusters = {baseline: baseline_cluster, candidate: candidate_cluster}
        for title, (first, second) in _round_titles_and_orders(baseline, candidate, args.rounds):
            print_progress(f"{title}: {first.title}, then {second.title}")
            for load in args.loads:
                if args.together:
                    concurrent = pool.submit(
                        _measure_and_record, first, clusters[first], load, args.seconds
                    )
                    _measure_and_record(second, clusters[second], load, args.seconds)
                    concurrent.result()
                else:
                    for setup in (first, second):
                        _measure_and_record(setup, clusters[setup], load, args.seconds)


@contextmanager
def _start_filled_cluster(setup: ClusterSetup) -> Iterator[MeasuredCluster]:
    """Starts a cluster and writes every key of the benchmark once. Records its memory usage before
    and after the loads.
    """
    with start_empty_cluster(
        setup.node_command, setup.client, host=setup.host, credentials=setup.credentials
    ) as cluster:
        for number in range(setup.consoles):
            cluster.processes.start(
                f"console-{number + 1}",
                *_console_command(cluster.nodes[number % len(cluster.nodes)]),
            )

        # --fill writes every key once, and --total 1 ends the load that follows after one put.
        fill = cluster.command("bench", "put", "--clients", 128, "--total", 1, "--fill")
        try:
            run_load(fill)
        except Failure:
            # An election on a busy machine can make some writes fail.
            print_progress("  filling again")
            run_load(fill)
        setup.results.memory_after_fill_mib.append(cluster.memory_mib())

        # A single client talks to the first node, which must be a follower in every round.
        cluster.move_leader_to_last_node()
        if setup.has_quotas:
            for prefix in QUOTA_PREFIXES:
                output_of(cluster.command("quota", "set", prefix, "--bytes=1GiB", "--keys=100"))
        if setup.has_users:
            cluster.enable_authentication()

        yield cluster

        # Fails if a simulated console has exited, which would make consoles seem to cost nothing.
        cluster.processes.check()
        setup.results.memory_after_loads_mib.append(cluster.memory_mib())


def _console_command(node: Node) -> list[object]:
    """A command that simulates an open web console by reading the stream of cluster events."""
    command: list[object] = [
        "curl",
        "--silent",
        "--show-error",
        "--fail",
        "--no-buffer",
        "--noproxy",
        "*",
        "--output",
        os.devnull,
    ]
    if tls := node.credentials:
        command += ["--cacert", tls.ca, "--cert", tls.cert, "--key", tls.key]
    return [*command, f"{node.client_url}/v1/cluster/events"]


def _run_and_measure_load(
    setup: ClusterSetup, cluster: MeasuredCluster, load: str, seconds: str
) -> LoadResult:
    if load == IDLE:
        return cluster.measure_idle(seconds)

    if load == LARGE_VALUES:
        with start_empty_cluster(
            setup.node_command,
            setup.client,
            host=EMPTY_CLUSTER_HOSTS[setup.host],
            credentials=setup.credentials,
        ) as empty_cluster:
            if setup.has_users:
                empty_cluster.enable_authentication()
            return empty_cluster.measure(LOADS[load], seconds, generator=setup.generator)

    if load == LIGHT_LOAD:
        with cluster.renewing_leases(LIGHT_LOAD_LEASES):
            return cluster.measure(LOADS[load], seconds)

    if load == POD_UPDATES:
        _create_pods(cluster, PODS)
    at_leader = load == PUT_AT_LEADER
    return cluster.measure(LOADS[load], seconds, at_leader=at_leader, generator=setup.generator)


def _create_pods(cluster: MeasuredCluster, count: int) -> None:
    """Pods that exist stay as they are."""
    run_load(cluster.command("bench", "kube", "create", "--pods", count, "--watchers", 0))


def _measure_and_record(
    setup: ClusterSetup, cluster: MeasuredCluster, load: str, seconds: str
) -> None:
    result = _run_and_measure_load(setup, cluster, load, seconds)
    setup.results.loads.setdefault(load, []).append(result)
    print_progress(
        f"  {load}: {result['ops_per_s']:,.0f} ops/s, p99 {result['p99_ms']:.1f} ms, "
        f"CPU {result['cpu_us']:.0f} µs"
    )

    if setup.floor and load == PUT_AT_LEADER:
        setup.floor_results.append(setup.floor.measure(seconds))
        print_progress(f"  the floor: {setup.floor_results[-1]['ops_per_s']:,.0f} ops/s")
