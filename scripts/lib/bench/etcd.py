"""scripts/bench-etcd: the same loads on two clusters.

`this` is the cluster of this source tree, and `other` is etcd or another build of Quorate. A `Row`
is the result of one run of `quorate bench`.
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

from .chart import chart
from .cluster import MeasuredCluster, empty_cluster
from .command_line import Parser, at_least, decimal, progress, run
from .comparison import LONE_PUT, Results, floor_summary, table
from .floor import Floor
from .load import Row, result_of

PODS = 20_000
POD_UPDATES = "updates of pods under 3 watches, 128"
LIGHT_LOAD = "20 writes/s with watches and leases"
LARGE_VALUES = "first 1,200 writes of 64 kB, 16"
# The leases that are kept alive during the light load.
LEASES = 10
# `quorate bench` numbers its 100,000 keys with 18 digits, so each prefix covers 100 of them.
QUOTA_PREFIXES = [f"quorate-bench/{number:016}" for number in range(1000)]
# The arguments of `quorate bench` for each load. A number after a comma in the name is the number
# of clients.
LOADS = {
    # First, so that it does not pay for the background work that heavier loads leave behind.
    LIGHT_LOAD: "watch --watchers 1 --idle 50 --writers 1 --conns 3 --rate 20",
    LARGE_VALUES: "put --clients 16 --value-size 65536 --total 1200",
    # Unlike the next load, whose client talks to a follower, this one talks to the leader.
    LONE_PUT: "put --clients 1",
    "put, 1 client": "put --clients 1",
    "put, 32": "put --clients 32",
    "put, 128": "put --clients 128",
    "put, 512": "put --clients 512",
    "create, 16 clients, 2 kB": "create --clients 16 --value-size 2000",
    "read, then write if unchanged, 16": "update --clients 16",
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
# Each cluster has an address of its own, so that both can run at once.
OTHER_HOST = "127.0.0.2"
# The addresses of the additional clusters for a load that needs an empty store.
SPARE_HOSTS = {HOST: "127.0.0.3", OTHER_HOST: "127.0.0.4"}


@dataclass(eq=False)
class Side:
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
    results: Results = field(default_factory=Results)
    # Measures the least that a replicated write can cost on this machine, after each run of the
    # load LONE_PUT. None if that is not measured.
    floor: Floor | None = None
    floor_rows: list[Row] = field(default_factory=list)


def main(description: str) -> int:
    if sys.argv[1:2] == ["--kube"]:
        os.execv(sys.executable, [sys.executable, str(ROOT / "scripts/bench-kube"), *sys.argv[2:]])
    args = parse(description, sys.argv[1:])
    return run(_train if args.train else _compare, args)


def parse(description: str, words: list[str]) -> Namespace:
    parser = Parser(description)
    add = parser.add_argument
    add("--against", metavar="REVISION")
    add("--rounds", type=at_least(1), default=5)
    add("--seconds", type=decimal, default="5")
    add("--loads", action="append")
    add("--flag", action="append", default=[])
    add("--consoles", type=at_least(0), default=0)
    add("--chart", type=Path, metavar="FILE")
    for switch in ("--interleave", "--together", "--tls", "--users", "--quotas", "--train"):
        add(switch, action="store_true")
    args = parser.parse_args(_attach_node_flags(words))

    filters = args.loads or [""]
    args.loads = [name for name in LOADS if any(text in name for text in filters)]
    if not args.loads:
        parser.error(
            f'no load contains "{" ".join(filters)}" in its name. There are: {"; ".join(LOADS)}'
        )
    return args


def _attach_node_flags(words: list[str]) -> list[str]:
    """argparse accepts a value that begins with a dash only after `=`."""
    attached: list[str] = []
    for word in words:
        if attached[-1:] == ["--flag"]:
            attached[-1] += f"={word}"
        else:
            attached.append(word)
    return attached


def _compare(args: Namespace) -> None:
    quorate = binaries.quorate()
    this = Side("Quorate", [str(quorate), "node", *args.flag], quorate, HOST, args.consoles)
    this.has_quotas = args.quotas
    if args.against or os.environ.get("AGAINST_BINARY"):
        title, program = binaries.baseline_build(args.against)
        other = Side(title, [str(program), "node"], quorate, OTHER_HOST)
    else:
        program = binaries.etcd(version=None)
        other = Side(
            f"etcd {binaries.version_of_etcd(program)}", [str(program)], quorate, OTHER_HOST
        )
    for side in (other, this):
        side.has_users = args.users

    with temporary_folder("bench") as folder:
        if LONE_PUT in args.loads and not args.together:
            this.floor = Floor(folder)
        if args.tls:
            _use_tls([other, this], quorate, folder / "certs")
        if args.interleave or args.together:
            _measure_interleaved(other, this, args)
        else:
            _measure_in_turn(other, this, args)

    print(table(other.title, other.results, this.results))
    if this.floor:
        print(floor_summary(this.floor_rows, this.results))
    if args.chart:
        args.chart.write_text(chart(other.title, other.results, this.results), encoding="utf-8")


def _train(args: Namespace) -> None:
    """Collects the profile for profile-guided optimization.

    Runs the loads on an instrumented build, first in plain text and then with TLS and users.
    """
    quorate = binaries.quorate()
    plain = Side("plain text", [str(quorate), "node"], quorate, HOST)
    secure = Side("TLS and users", [str(quorate), "node"], quorate, OTHER_HOST, has_users=True)

    with temporary_folder("bench") as folder:
        _use_tls([secure], quorate, folder / "certs")
        for side in (plain, secure):
            progress(f"training: {side.title}")
            with _filled_cluster(side) as cluster:
                for load in args.loads:
                    _measure(side, cluster, load, args.seconds)
                # A process that is killed writes no profile.
                for node in cluster.nodes:
                    cluster.processes.cleanups.append(node.process.terminate)


def _use_tls(sides: list[Side], quorate: Path, certs: Path) -> None:
    """The nodes require certificates, from clients and from each other."""
    hosts = ",".join(["localhost", *SPARE_HOSTS, *SPARE_HOSTS.values()])
    output_of([quorate, "certs", certs, "--host", hosts])

    files = {
        "cert-file": certs / "server.pem",
        "key-file": certs / "server-key.pem",
        "trusted-ca-file": certs / "client-ca.pem",
        "peer-cert-file": certs / "peer.pem",
        "peer-key-file": certs / "peer-key.pem",
        "peer-trusted-ca-file": certs / "peer-ca.pem",
    }
    for side in sides:
        side.node_command += [
            *flag_arguments(files),
            "--client-cert-auth",
            "--peer-client-cert-auth",
        ]
        side.credentials = Credentials(
            certs / "client-ca.pem", certs / "user-root.pem", certs / "user-root-key.pem"
        )


def _rounds(other: Side, this: Side, count: int) -> Iterator[tuple[str, list[Side]]]:
    """The order alternates, because the second cluster runs on a warmer machine whose disk may
    still be busy.
    """
    for number in range(1, count + 1):
        yield f"round {number} of {count}", [other, this] if number % 2 else [this, other]


def _measure_in_turn(other: Side, this: Side, args: Namespace) -> None:
    for title, order in _rounds(other, this, args.rounds):
        for side in order:
            progress(f"{title}: {side.title}")
            with _filled_cluster(side) as cluster:
                for load in args.loads:
                    _measure(side, cluster, load, args.seconds)


def _measure_interleaved(other: Side, this: Side, args: Namespace) -> None:
    with (
        ThreadPoolExecutor() as pool,
        _filled_cluster(other) as theirs,
        _filled_cluster(this) as ours,
    ):
        clusters = {other: theirs, this: ours}
        for title, (first, second) in _rounds(other, this, args.rounds):
            progress(f"{title}: {first.title}, then {second.title}")
            for load in args.loads:
                if args.together:
                    concurrent = pool.submit(_measure, first, clusters[first], load, args.seconds)
                    _measure(second, clusters[second], load, args.seconds)
                    concurrent.result()
                else:
                    for side in (first, second):
                        _measure(side, clusters[side], load, args.seconds)


@contextmanager
def _filled_cluster(side: Side) -> Iterator[MeasuredCluster]:
    """Starts a cluster and writes every key of the benchmark once. Records its memory usage before
    and after the loads.
    """
    with empty_cluster(
        side.node_command, side.client, host=side.host, credentials=side.credentials
    ) as cluster:
        for number in range(side.consoles):
            cluster.processes.start(
                f"console-{number + 1}",
                *_console_command(cluster.nodes[number % len(cluster.nodes)]),
            )

        fill = cluster.command("bench", "put", "--clients", 128, "--total", 1, "--fill")
        try:
            result_of(fill)
        except Failure:
            # An election on a busy machine can make some writes fail.
            progress("  filling again")
            result_of(fill)
        side.results.filled_mib.append(cluster.memory_mib())

        # A single client talks to the first node, which must be a follower in every round.
        cluster.move_leader_to_last_node()
        if side.has_quotas:
            for prefix in QUOTA_PREFIXES:
                output_of(cluster.command("quota", "set", prefix, "--bytes=1GiB", "--keys=100"))
        if side.has_users:
            cluster.enable_authentication()

        yield cluster

        # A console that has closed would seem to cost nothing.
        cluster.processes.check()
        side.results.loaded_mib.append(cluster.memory_mib())


def _console_command(node: Node) -> list[object]:
    """A command that requests what an open console requests."""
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


def _run_load(side: Side, cluster: MeasuredCluster, load: str, seconds: str) -> Row:
    if load == LARGE_VALUES:
        with empty_cluster(
            side.node_command,
            side.client,
            host=SPARE_HOSTS[side.host],
            credentials=side.credentials,
        ) as empty:
            if side.has_users:
                empty.enable_authentication()
            return empty.measure(LOADS[load], seconds)

    if load == LIGHT_LOAD:
        with cluster.renewing_leases(LEASES):
            return cluster.measure(LOADS[load], seconds)

    if load == POD_UPDATES:
        # Create the pods to update. Those that exist stay as they are.
        result_of(cluster.command("bench", "kube", "create", "--pods", PODS, "--watchers", 0))
    return cluster.measure(LOADS[load], seconds, at_leader=load == LONE_PUT)


def _measure(side: Side, cluster: MeasuredCluster, load: str, seconds: str) -> None:
    row = _run_load(side, cluster, load, seconds)
    side.results.loads.setdefault(load, []).append(row)
    progress(
        f"  {load}: {row['ops_per_s']:,.0f} ops/s, p99 {row['p99_ms']:.1f} ms, "
        f"CPU {row['cpu_us']:.0f} µs"
    )

    if side.floor and load == LONE_PUT:
        side.floor_rows.append(side.floor.measure(seconds))
        progress(f"  the floor: {side.floor_rows[-1]['ops_per_s']:,.0f} ops/s")
