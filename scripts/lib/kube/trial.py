"""One run of Kubernetes on one kind of store.

The store is the cluster of etcd or Quorate below Kubernetes, and machines are Kubernetes nodes. Two
clients run during the faults: `Counter` increments and watches one object, and `Churn` keeps
replacing the pods of a deployment.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from launcher import membership
from launcher.processes import Processes, log_progress

from .control_plane import ControlPlane
from .faults import Fault, FaultTarget
from .history import Outcome
from .kubeadm import Kubeadm
from .load import Churn, Counter, create_machines
from .logs import processes_with_kept_logs
from .programs import KUBERNETES_VERSION
from .store import Store, StoreKind


@dataclass(frozen=True)
class Cluster:
    processes: Processes
    store: Store
    plane: ControlPlane


@dataclass
class Results:
    # The longest pause of writes in each round, by the title of the fault. The list of a skipped
    # fault is empty.
    pauses: dict[str, list[float]] = field(default_factory=dict)
    totals: dict[str, str] = field(default_factory=dict)


@contextmanager
def running_cluster(kind: StoreKind, programs: Path) -> Iterator[Cluster]:
    with processes_with_kept_logs(kind.name) as processes:
        log_progress(f"{kind.title}: starting three nodes")
        kubeadm = Kubeadm(programs, processes.folder, processes.reserve_port(), kind.kubeadm_etcd)
        kubeadm.write_files()
        store = Store(kind, kubeadm, processes)
        urls = store.start_for_api_server()

        log_progress(f"starting Kubernetes {KUBERNETES_VERSION}")
        plane = ControlPlane(kubeadm, processes)
        plane.start(urls)
        create_machines(plane)
        yield Cluster(processes, store, plane)


def run(cluster: Cluster, faults: list[Fault], pods: int) -> Results:
    log_progress("waiting for the controllers and the scheduler")
    churn = Churn(cluster.plane, cluster.processes, pods)
    churn.wait_for_rollout()
    counter = Counter(cluster.plane, cluster.processes)
    counter.wait_for_write()

    history = counter.history
    results = Results()
    cache_fills = initial_cache_fills = cluster.plane.watch_cache_initializations()

    for fault in faults:
        if fault.is_only_for_quorate and cluster.store.kind.name != "quorate":
            results.pauses[fault.title] = []
            continue

        log_progress(fault.title)
        began = time.monotonic()
        fault.inject(FaultTarget(cluster.store, counter, cluster.processes, cluster.plane, churn))
        _wait_for_recovery(cluster, counter, churn)

        pause = history.longest_write_pause(began)
        results.pauses.setdefault(fault.title, []).append(pause)
        previous_cache_fills, cache_fills = cache_fills, cluster.plane.watch_cache_initializations()
        log_progress(
            f"  writes paused for {pause:.2f} s, "
            f"events were up to {history.longest_event_delay(began):.2f} s late; "
            f"unknown outcomes: {history.count_writes(Outcome.UNKNOWN, began)}, caches refilled: "
            f"{cache_fills - previous_cache_fills}"
        )

    counter.finish()
    log_progress(
        f"none of {len(history.events)} updates was lost, repeated or out of order; "
        f"{churn.rollouts} rollouts"
    )

    results.totals = {
        "in all: acknowledged writes": f"{history.count_writes(Outcome.ACKNOWLEDGED):,}",
        "writes with an unknown outcome": f"{history.count_writes(Outcome.UNKNOWN):,}",
        "longest delay of an event": f"{history.longest_event_delay(since=0):.2f} s",
        "caches that the API server refilled": f"{cache_fills - initial_cache_fills:,}",
        "exits of controller manager or scheduler": f"{cluster.processes.restarts()}",
    }
    return results


def _wait_for_recovery(cluster: Cluster, counter: Counter, churn: Churn) -> None:
    cluster.store.wait_until_ready()
    membership.wait_until_all_agree(cluster.store)
    cluster.plane.wait_until_ready()
    churn.wait_for_rollout()
    counter.wait_for_write()
    counter.wait_for_watch()


def markdown_table(columns: dict[str, Results]) -> str:
    all_results = list(columns.values())
    rows = [[f"Kubernetes {KUBERNETES_VERSION}: longest pause of writes", *columns]]
    rows += [
        [title, *(_format_range(results.pauses[title]) for results in all_results)]
        for title in all_results[0].pauses
    ]
    rows += [
        [title, *(results.totals[title] for results in all_results)]
        for title in all_results[0].totals
    ]

    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)


def _format_range(seconds: list[float]) -> str:
    if not seconds:
        return "not run"
    shortest, longest = f"{min(seconds):.2f}", f"{max(seconds):.2f}"
    return f"{longest} s" if shortest == longest else f"{shortest} to {longest} s"
