"""The measurements of the comparison. Each yields its figures with their titles.

A measurement is called a row, as in --rows. A `phase` is the JSON report of one stage of
`quorate bench`, whose own "rows" have the statistics of each kind of request.
"""

import json
import shutil
import subprocess
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from launcher.processes import Failure, log_progress

from . import streams
from .pods import PODS_PREFIX, PodCluster

Figures = Iterator[tuple[str, float]]

LEASE_TTL_SECONDS = 10
RENEWAL_INTERVAL_SECONDS = LEASE_TTL_SECONDS / 3
LEASE_CONNECTIONS = 30
# The approximate size of a pod that `bench kube` writes.
POD_BYTES = 2_967
# The updates before a node is killed, so that it has a log to replay.
UPDATES_BEFORE_KILL = 10_000


def update(cluster: PodCluster, args: Namespace, *flags: str) -> Figures:
    created = cluster.create_pods_up_to(args.pods, *flags)
    cluster.wait_until_idle()
    yield "values, MB", created["value_bytes"] / 1e6
    yield "creations a second, without watches", created["rows"][0]["ops_per_s"]
    yield "disk of a node before the updates, MB", cluster.disk_mb()

    phase, usage = cluster.update_pods("--total", args.updates, *flags)
    updates = phase["rows"][0]
    yield "updates a second, 128 clients", updates["ops_per_s"]
    yield "CPU time of all nodes per update, µs", usage.cpu_seconds * 1e6 / updates["ops"]
    yield "written per update, all nodes, kB", usage.written_bytes / 1e3 / updates["ops"]
    yield "disk of a node, MB", cluster.disk_mb()
    yield "peak memory of a node, MB", cluster.peak_memory_mb()


def update_random_values(cluster: PodCluster, args: Namespace) -> Figures:
    """Like `update`, with random bytes instead of pods."""
    return update(cluster, args, "--random")


def update_p99(cluster: PodCluster, args: Namespace) -> Figures:
    """The latency of updates at a fixed rate, without and with lists and compactions."""
    cluster.create_pods_up_to(args.pods)
    cluster.wait_until_idle()

    interval = _duration(args.seconds / 4)
    p99s = []
    for title, flags in [
        ("alone", []),
        ("with lists and compactions", ["--list-every", interval, "--compact-every", interval]),
    ]:
        phase, usage = cluster.update_pods(
            "--rate", args.rate, "--duration", _duration(args.seconds), *flags
        )
        updates, *background_rows = phase["rows"]
        p99s.append(updates["p99_ms"])
        yield f"p99 at {args.rate:,} updates a second {title}, ms", updates["p99_ms"]
        yield (
            f"written per update {title}, all nodes, kB",
            usage.written_bytes / 1e3 / updates["ops"],
        )
        # With those flags, the report has two more rows: one for lists, and one for compactions.
        if background_rows:
            lists, compactions = background_rows[0], background_rows[1]
            yield "pages listed meanwhile", lists["ops"]
            yield "compactions meanwhile", compactions["ops"]

    p99_alone, p99_with_background = p99s
    yield "p99 with lists and compactions, against alone", p99_with_background / p99_alone
    yield "peak memory of a node, with lists, MB", cluster.peak_memory_mb()


def put(cluster: PodCluster, args: Namespace) -> Figures:
    cluster.wait_until_idle()
    load = ["put", "--clients", 1, "--conns", 1, "--duration", _duration(args.seconds / 4)]
    before = cluster.usage()
    (phase,) = cluster.bench(*load)
    usage, puts = cluster.usage() - before, phase["rows"][0]
    yield "puts a second, one client", puts["ops_per_s"]
    yield "CPU time of all nodes per put, µs", usage.cpu_seconds * 1e6 / puts["ops"]
    yield "written per put, all nodes, kB", usage.written_bytes / 1e3 / puts["ops"]

    if not shutil.which("perf"):
        log_progress("  system calls and context switches are not counted: perf is missing")
        return

    # perf counts during a separate run, because it slows down every system call.
    events = {"raw_syscalls:sys_enter": "system calls", "context-switches": "context switches"}
    perf_output = cluster.folder / "perf.csv"
    perf = [
        "perf",
        "stat",
        "-x,",
        "-o",
        str(perf_output),
        "-e",
        ",".join(events),
        "-p",
        ",".join(map(str, cluster.pids)),
    ]
    perf_run = subprocess.run(
        [*perf, "--", *cluster.command("bench", *load, "-w", "json")],
        capture_output=True,
        text=True,
        check=False,
    )
    if perf_run.returncode != 0:
        log_progress(f"  system calls and context switches are not counted: {perf_run.stderr}")
        return

    # The columns of perf's CSV begin with the count, its unit and the name of the event.
    count_by_event = {
        cells[2]: cells[0]
        for line in perf_output.read_text().splitlines()
        if len(cells := line.split(",")) > 2
    }
    for event, title in events.items():
        yield (
            f"{title} per put, all nodes",
            float(count_by_event[event]) / json.loads(perf_run.stdout)["rows"][0]["ops"],
        )


def watch_lag(cluster: PodCluster, args: Namespace) -> Figures:
    """The delay with which many watchers receive their events."""
    before = cluster.usage()
    total = max(1, int(args.watch_rate * args.seconds / 2))
    (phase,) = cluster.bench(
        "watch", "--watchers", args.watchers, "--rate", args.watch_rate, "--total", total
    )

    puts, events = phase["rows"]
    yield "puts a second", puts["ops_per_s"]
    yield f"lag p99 of {args.watchers:,} watchers, ms", events["p99_ms"]
    yield (
        "CPU time of all nodes per event, µs",
        (cluster.usage() - before).cpu_seconds * 1e6 / events["ops"],
    )


def leases(cluster: PodCluster, args: Namespace) -> Figures:
    """What it costs to keep many leases alive. The renewals are spread evenly over time."""
    cluster.wait_until_idle()
    ports = [
        cluster.nodes[number % len(cluster.nodes)].client_port
        for number in range(min(LEASE_CONNECTIONS, args.leases))
    ]
    with streams.open_streams(ports, "Lease/LeaseKeepAlive", is_reading=True) as renewers:
        started, renewals_sent = time.monotonic(), 0

        def renew_for(seconds: float) -> None:
            """Renews the leases in turn, and grants each one before its first renewal."""
            nonlocal renewals_sent
            for _ in range(round(seconds / RENEWAL_INTERVAL_SECONDS * args.leases)):
                due = started + renewals_sent * RENEWAL_INTERVAL_SECONDS / args.leases
                time.sleep(max(0, due - time.monotonic()))

                lease = renewals_sent % args.leases + 1
                if renewals_sent < args.leases:
                    cluster.nodes[-1].call(
                        "lease/grant", {"ID": lease, "TTL": LEASE_TTL_SECONDS}
                    ).json()
                # A LeaseKeepAliveRequest in protobuf: the tag of field 1, and the ID.
                renewers[lease % len(renewers)].send(b"\x08" + streams.encode_varint(lease))
                renewals_sent += 1

        # Two rounds are not measured. The first grants the leases, and during the second, the nodes
        # finish writing them to disk.
        renew_for(2 * RENEWAL_INTERVAL_SECONDS)

        before, measuring_since = cluster.usage(), time.monotonic()
        renew_for(args.seconds)
        usage, minutes = cluster.usage() - before, (time.monotonic() - measuring_since) / 60

        streams.wait_for_responses(renewers)
        alive_count = len(cluster.nodes[-1].call("lease/leases", {}).json().get("leases", []))
        if alive_count != args.leases or any(stream.has_ended for stream in renewers):
            raise Failure(
                f"not all renewals succeeded: {alive_count} of {args.leases} leases are alive"
            )

    yield (
        f"{args.leases:,} leases: written by a node per minute, MB",
        usage.written_bytes / 1e6 / len(cluster.nodes) / minutes,
    )
    yield "CPU time of all nodes per minute, s", usage.cpu_seconds / minutes


def stalled_watches(cluster: PodCluster, args: Namespace) -> Figures:
    """The memory of a node with watches whose clients do not read their events."""
    with streams.open_streams(
        [cluster.nodes[0].client_port] * args.stalled, "Watch/Watch", is_reading=False
    ) as watches:
        streams.watch_prefix(watches, PODS_PREFIX)
        created = cluster.create_pods_up_to(args.stalled_mb * 1_000_000 // POD_BYTES)
        cluster.wait_until_idle()
        yield "events, MB", created["value_bytes"] / 1e6
        yield f"memory with {args.stalled:,} watches that do not read, MB", cluster.memory_mb()
        yield "peak memory, MB", cluster.peak_memory_mb()
        yield "watches that the node has ended", sum(watch.has_ended for watch in watches)


def list_pods(cluster: PodCluster, args: Namespace) -> Figures:
    cpu_seconds = []
    for pods in (max(1, args.many_pods // 10), args.many_pods):
        cluster.create_pods_up_to(pods)
        cluster.wait_until_idle()
        before = cluster.usage()
        (phase,) = cluster.bench_kube("list", "--pods", pods)
        cpu_seconds.append((cluster.usage() - before).cpu_seconds)
        if phase["pods"] != pods:
            raise Failure(f"a list has {phase['pods']} of {pods} pods")
        yield f"CPU time to list {pods:,} pods, s", cpu_seconds[-1]
    yield "CPU time for ten times the pods, factor", cpu_seconds[1] / cpu_seconds[0]


def restart(cluster: PodCluster, args: Namespace) -> Figures:
    cluster.create_pods_up_to(args.many_pods)
    yield f"ready after kill -9, {args.many_pods:,} pods, s", measure_restart(cluster)
    yield "memory then, MB", cluster.memory_mb()
    yield "disk then, MB", cluster.disk_mb()


def measure_restart(cluster: PodCluster) -> float:
    """Kills the nodes right after updates, and returns the seconds until they are ready again."""
    updates = min(UPDATES_BEFORE_KILL, cluster.pod_count)
    cluster.update_pods(
        "--total", updates, "--working-set", updates, "--watchers", 0, waits_until_idle=False
    )
    cluster.kill()
    return cluster.start()


def _duration(seconds: float) -> str:
    return f"{max(1, round(seconds * 1000))}ms"


@dataclass(frozen=True)
class RowGroup:
    """Rows that share a cluster, in their order."""

    node_count: int
    rows: dict[str, Callable[[PodCluster, Namespace], Figures]]
    # Whether the rows fill the cluster with `args.many_pods` pods.
    has_many_pods: bool = False


ROW_GROUPS = [
    RowGroup(node_count=3, rows={"update": update, "p99": update_p99}),
    RowGroup(node_count=3, rows={"put": put, "lag": watch_lag, "leases": leases}),
    RowGroup(node_count=1, rows={"stalled": stalled_watches}),
    RowGroup(node_count=1, rows={"list": list_pods, "restart": restart}, has_many_pods=True),
    RowGroup(node_count=3, rows={"random": update_random_values}),
]
ROWS = [name for group in ROW_GROUPS for name in group.rows]
