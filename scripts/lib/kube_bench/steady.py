"""`bench-kube steady`: healthy clusters run side by side for hours under a light load, to show
whether anything keeps growing.
"""

import os
import re
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from bench.cluster import MeasuredCluster
from bench.load import Load, in_background
from bench.usage import disk_mb, proc_field
from launcher.node import Node
from launcher.processes import Failure, log_progress, output_of, temporary_processes

from . import streams
from .pods import PODS_PREFIX
from .results import Results, format_number
from .rows import Figures

NODE_COUNT = 3
# The defaults of the flags that set the load.
LOAD_DEFAULTS = {"pods": 2_000, "rate": 10, "leases": 3}
# The interval of the Kubernetes API server.
COMPACTION_INTERVAL = "5m"
LIST_INTERVAL = "1m"
SAMPLE_SECONDS = 5
SAMPLES_PER_REPORT = 60
# The run is divided into this many equal periods, whose peaks show whether something grows.
PERIOD_COUNT = 4
# The figures that are 0 for a healthy cluster.
ELECTIONS = "elections"
ENDED_WATCHES = "ended watches"
FINDINGS = "kinds of findings"
FAILED_REQUESTS = "failed requests"
# Matches the metric of a problem that a node currently diagnoses, and captures its code.
ACTIVE_FINDING_PATTERN = re.compile(r'^quorate_findings\{code="([^"]+)".*\} 1$', re.MULTILINE)


@dataclass
class ObservedCluster:
    """A cluster under load, and what has been seen of it."""

    cluster: MeasuredCluster
    load: Load
    watches: list[streams.Stream]
    first_term: int
    samples: list[dict[str, float]] = field(default_factory=list)
    findings: set[str] = field(default_factory=set)

    def sample(self) -> None:
        """Records each quantity's maximum across the nodes, and any new findings."""
        pids = self.cluster.pids
        anonymous_kib = max(proc_field(pid, "status", "RssAnon") for pid in pids)
        self.samples.append(
            {
                "anonymous memory, MB": anonymous_kib * 1024 / 1e6,
                "open files": max(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids),
                "disk, MB": max(disk_mb(node.data) for node in self.cluster.nodes),
            }
        )

        for node in self.cluster.nodes:
            metrics = node.client().call_once("GET", "/metrics").text
            for code in set(ACTIVE_FINDING_PATTERN.findall(metrics)) - self.findings:
                log_progress(f"  {node.name} reports {code}")
                self.findings.add(code)

    def stop_load_and_report(self) -> Figures:
        yield from peaks_by_period(self.samples)
        yield ELECTIONS, _highest_term(self.cluster) - self.first_term
        yield ENDED_WATCHES, sum(watch.has_ended for watch in self.watches)
        yield FINDINGS, len(self.findings)
        self.load.interrupt()
        yield FAILED_REQUESTS, self.load.result()["errors"]


def peaks_by_period(samples: list[dict[str, float]]) -> Figures:
    """The peak of each quantity in each period. Compactions make single samples rise and fall."""
    for title in samples[0]:
        for period in range(PERIOD_COUNT):
            start = len(samples) * period // PERIOD_COUNT
            end = len(samples) * (period + 1) // PERIOD_COUNT
            peak = max(sample[title] for sample in samples[start:end])
            yield f"peak in period {period + 1} of {PERIOD_COUNT}: {title}", peak


def disturbances(figures: dict[str, float]) -> list[str]:
    """The figures which show that a cluster has not run steadily."""
    return [
        f"{title}: {format_number(figures[title])}"
        for title in (ELECTIONS, ENDED_WATCHES, FINDINGS, FAILED_REQUESTS)
        if figures[title]
    ]


def run(
    node_commands: dict[str, list[str]], quorate: Path, args: Namespace, results: Results
) -> bool:
    """Returns whether all clusters have run steadily."""
    with ExitStack() as stack:
        clusters = {
            system: stack.enter_context(_cluster_under_load(command, quorate, args))
            for system, command in node_commands.items()
        }

        started = time.monotonic()
        for sample_number in range(1, args.minutes * 60 // SAMPLE_SECONDS + 1):
            time.sleep(max(0, started + sample_number * SAMPLE_SECONDS - time.monotonic()))
            for system, observed in clusters.items():
                if observed.load.has_ended():
                    raise Failure(f"the load on {results.titles[system]} has ended")
                observed.sample()
                if sample_number % SAMPLES_PER_REPORT == 0:
                    values = "; ".join(
                        f"{title}: {format_number(value)}"
                        for title, value in observed.samples[-1].items()
                    )
                    log_progress(
                        f"{results.titles[system]} after "
                        f"{sample_number * SAMPLE_SECONDS // 60} min: {values}"
                    )

        verdicts = [_report(system, observed, results) for system, observed in clusters.items()]
    return all(verdicts)


def _report(system: str, observed: ObservedCluster, results: Results) -> bool:
    """Records the figures of a cluster, and returns whether it has run steadily."""
    log_progress(f"steady: {results.titles[system]}")
    figures = {}
    for title, value in observed.stop_load_and_report():
        results.add("steady", title, system, value)
        figures[title] = value

    if found := disturbances(figures):
        log_progress(f"FAILED: {results.titles[system]} was not steady ({'; '.join(found)})")
    return not found


@contextmanager
def _cluster_under_load(
    command: list[str], quorate: Path, args: Namespace
) -> Iterator[ObservedCluster]:
    with temporary_processes("bench") as processes:
        nodes = [Node.on_free_ports(f"n{index + 1}", processes) for index in range(NODE_COUNT)]
        cluster = MeasuredCluster(processes, command, nodes, quorate)
        cluster.start()

        pod_flags = ["--pods", args.pods, "--prefix", PODS_PREFIX]
        output_of(cluster.command("bench", "kube", "create", *pod_flags))

        # The total is never reached, so the load continues until it is interrupted.
        schedule_flags = [
            "--rate",
            args.rate,
            "--total",
            1 << 40,
            "--list-every",
            LIST_INTERVAL,
            "--compact-every",
            COMPACTION_INTERVAL,
        ]
        with (
            cluster.renewing_leases(args.leases),
            # The watches of the load resume after an error, so they would not show that a node has
            # ended them.
            streams.open_streams(
                [node.client_port for node in nodes], "Watch/Watch", is_reading=True
            ) as watches,
            in_background(
                cluster.command("bench", "kube", "update", *pod_flags, *schedule_flags)
            ) as load,
        ):
            streams.watch_prefix(watches, PODS_PREFIX)
            # Waits until the load has read the pods, after which its updates begin.
            load.skip_phase()
            yield ObservedCluster(cluster, load, watches, _highest_term(cluster))


def _highest_term(cluster: MeasuredCluster) -> int:
    return max(
        int(node.call("maintenance/status", {}).json()["raftTerm"]) for node in cluster.nodes
    )
