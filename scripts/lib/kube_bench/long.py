"""`bench-kube long`: one node that grows to millions of pods, and is then restarted, compacted,
copied to new members, saved and restored.

Each step yields figures: numbers with their titles. A `phase` is the JSON report of one stage of
`quorate bench`, whose "rows" have the statistics of each kind of request.
"""

import base64
import json
import os
import shutil
import signal
import subprocess
import time
from argparse import Namespace
from collections.abc import Callable
from typing import Any

from bench.usage import disk_mb
from launcher.processes import Failure, log_progress

from .pods import PODS_PREFIX, START_SECONDS_MAX, PodCluster
from .rows import Figures, measure_restart

RATE_TITLE_PREFIX = "updates a second with"
PODS_PER_REPORT = 500_000
IDLE_WAIT_SECONDS_MAX = 600
# Concurrent creations finish in any order, so an interrupted run leaves gaps among its last pods.
GAP_PODS_MAX = 50_000


def count_pods(cluster: PodCluster) -> int:
    key = base64.b64encode(PODS_PREFIX.encode()).decode()
    end = base64.b64encode(PODS_PREFIX.encode() + b"\xff").decode()
    response = cluster.nodes[0].call("kv/range", {"key": key, "range_end": end, "count_only": True})
    return int(response.json().get("count", 0))


def baseline(cluster: PodCluster, args: Namespace) -> Figures:
    """Measures updates with few pods, for comparison with `update` after `fill`."""
    if cluster.pod_count > args.pods:
        log_progress("  left out: the data that was kept has more pods")
        return
    cluster.create_pods_up_to(args.pods)
    yield from update(cluster, args)


def fill(cluster: PodCluster, args: Namespace) -> Figures:
    # Data that is reused from an interrupted run may lack some of its last pods, so those are
    # created again.
    if cluster.pod_count < args.many_pods:
        cluster.pod_count = max(0, cluster.pod_count - GAP_PODS_MAX)

    started = time.monotonic()
    while cluster.pod_count < args.many_pods:
        next_report = (cluster.pod_count // PODS_PER_REPORT + 1) * PODS_PER_REPORT
        phase = cluster.create_pods_up_to(min(args.many_pods, next_report))
        rate = phase["rows"][0]["ops_per_s"]
        log_progress(
            f"  {cluster.pod_count:,} pods, {rate:,.0f} a second: "
            f"disk {cluster.disk_mb():,.0f} MB, memory {cluster.memory_mb():,.0f} MB"
        )
    yield "time, s", time.monotonic() - started

    cluster.wait_until_idle()
    yield f"disk with {cluster.pod_count:,} pods, MB", cluster.disk_mb()
    yield "memory, MB", cluster.memory_mb()
    yield "peak memory, MB", cluster.peak_memory_mb()


def update(cluster: PodCluster, args: Namespace) -> Figures:
    cluster.wait_until_idle()
    phase, usage = cluster.update_pods("--total", args.updates)
    updates = phase["rows"][0]
    yield f"{RATE_TITLE_PREFIX} {cluster.pod_count:,} pods", updates["ops_per_s"]
    yield "CPU time per update, µs", usage.cpu_seconds * 1e6 / updates["ops"]
    yield "peak memory, MB", cluster.peak_memory_mb()


def update_rate(figures: dict[str, dict[str, float]], system: str) -> float | None:
    """The rate that `update` yielded for a system. `figures` maps titles to values by system."""
    for title, by_system in figures.items():
        if title.startswith(RATE_TITLE_PREFIX) and system in by_system:
            return by_system[system]
    return None


def restart(cluster: PodCluster, _: Namespace) -> Figures:
    yield "ready after kill -9, s", measure_restart(cluster)
    yield "peak memory, MB", cluster.peak_memory_mb()


def compact(cluster: PodCluster, _: Namespace) -> Figures:
    started, before = time.monotonic(), cluster.usage()
    (phase,) = cluster.bench_kube("compact")
    yield "time until the response, s", phase["seconds"]
    cluster.wait_until_idle(IDLE_WAIT_SECONDS_MAX)
    yield "time until the node is idle, s", time.monotonic() - started
    yield "CPU time, s", (cluster.usage() - before).cpu_seconds
    yield "peak memory, MB", cluster.peak_memory_mb()
    yield "disk, MB", cluster.disk_mb()


def join(cluster: PodCluster, args: Namespace) -> Figures:
    """A second member joins the idle cluster.

    A third joins under load, as the replacement for a lost one does.
    """
    try:
        before = cluster.usage()
        yield "a second member has caught up without load, s", cluster.add_node()
        yield "CPU time of both, s", (cluster.usage() - before).cpu_seconds

        cluster.wait_until_idle()
        _, updates_before = _time_under_load(cluster, args, lambda: time.sleep(args.seconds))
        seconds, updates_during = _time_under_load(cluster, args, cluster.add_node)
        yield f"a third has caught up at {args.rate:,} updates a second, s", seconds
        yield "their p99 before, ms", updates_before["p99_ms"]
        yield "their p99 meanwhile, ms", updates_during["p99_ms"]
        yield "disk of the third, MB", disk_mb(cluster.nodes[-1].data)
        yield "peak memory of a node, MB", cluster.peak_memory_mb()
    finally:
        while len(cluster.nodes) > 1:
            cluster.remove_last_node()


def _time_under_load(
    cluster: PodCluster, args: Namespace, work: Callable[[], object]
) -> tuple[float, Any]:
    """The duration of some work, and the results of the updates during that time."""
    # --working-set limits how many different pods are updated.
    load_flags = [
        "--pods",
        cluster.pod_count,
        "--working-set",
        10_000,
        "--watchers",
        0,
        "--rate",
        args.rate,
        "--duration",
        f"{START_SECONDS_MAX}s",
    ]

    command = cluster.command(
        "bench", "kube", "update", *load_flags, "--prefix", PODS_PREFIX, "-w", "json"
    )
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        lines = iter(child.stdout or [])
        try:
            # The updates begin after the results of reading the pods.
            next(lines, None)
            started = time.monotonic()
            work()
            seconds = time.monotonic() - started
        finally:
            child.send_signal(signal.SIGINT)
        phases = [json.loads(line) for line in lines]

    if child.returncode != 0 or phases[0]["errors"]:
        raise Failure(f"{' '.join(command)} failed: {phases}")
    return seconds, phases[0]["rows"][0]


def backup(cluster: PodCluster, _: Namespace) -> Figures:
    file = cluster.folder / "backup.db"
    yield from _measure_command(cluster.command("snapshot", "save", file))
    yield "peak memory of the node, MB", cluster.peak_memory_mb()
    yield "size, MB", file.stat().st_size / 1e6


def restore(cluster: PodCluster, _: Namespace) -> Figures:
    """Restores the backup into a second data directory, and starts the node on that directory."""
    node = cluster.nodes[0]
    cluster.kill()
    node.data = cluster.folder / "restored"

    try:
        yield from _measure_command(
            cluster.command(
                "snapshot", "restore", cluster.folder / "backup.db", "--data-dir", node.data
            )
        )
        yield "disk, MB", disk_mb(node.data)
        yield "first start, s", cluster.start()
        yield "peak memory of the node, MB", cluster.peak_memory_mb()
        if (count := count_pods(cluster)) != cluster.pod_count:
            raise Failure(f"{count} of {cluster.pod_count} pods were restored")
    finally:
        cluster.kill()
        shutil.rmtree(node.data, ignore_errors=True)


def _measure_command(command: list[str]) -> Figures:
    """Runs a command, and yields its duration and its peak memory.

    The peak memory of a child is at least that of this script, about 25 MB.
    """
    started = time.monotonic()
    child = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        _, status, usage = os.wait4(child.pid, 0)
    except BaseException:
        child.kill()
        raise

    child.returncode = os.waitstatus_to_exitcode(status)
    if child.returncode != 0:
        raise Failure(f"{' '.join(command)} failed")
    yield "time, s", time.monotonic() - started
    yield "peak memory of the command, MB", usage.ru_maxrss * 1024 / 1e6


STEPS: dict[str, Callable[[PodCluster, Namespace], Figures]] = {
    step.__name__: step
    for step in (baseline, fill, update, restart, compact, join, backup, restore)
}
