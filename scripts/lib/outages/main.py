"""The command line, one trial for each fault and store, and the table.

A trial is one run on a new cluster of one store, which is etcd or Quorate. With --clients, a use is
one kind of call by one client, and a setup says whether clients use a proxy and TLS.
"""

import argparse
import os
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from launcher import arguments, binaries, namespaces
from launcher.network import MEMBER_COUNT, Network
from launcher.processes import (
    Failure,
    log_progress,
    temporary_processes,
)
from launcher.verdict import Report, Verdict, Violation, run_to_verdict, table

from .cluster import Cluster, NameResolution
from .faults import FAULTS, Fault
from .load import Load
from .result import FaultImpact
from .survival import programs
from .survival.deployment import SETUPS
from .survival.matrix import Matrix
from .survival.scenarios import OUTAGES

# Passes the directory of the installed clients to this script after it has restarted itself in
# new namespaces.
CLIENTS_DIR_VARIABLE = "QUORATE_OUTAGES_CLIENTS"
# The load runs for this long before the fault.
WARMUP_SECONDS = 2
JOBS_MAX = 32


@dataclass(frozen=True)
class Testbed:
    """What all trials share."""

    quorate: Path
    network: Network
    name_resolution: NameResolution
    fault_seconds: float
    # False with --untimed: any pause then passes if it ends before the fault does.
    is_timed: bool
    out: Path


def main(description: str) -> int:
    parser = arguments.parser(description)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--clients",
        nargs="*",
        choices=list(OUTAGES),
        help="compare which uses of clients survive these outages (default: all)",
    )
    mode.add_argument(
        "--faults",
        type=arguments.list_of(FAULTS),
        default=list(FAULTS),
        metavar="A,B",
        help=f"some of {', '.join(FAULTS)}",
    )
    parser.add_argument(
        "--etcd", action="store_true", help="run etcd too; its results do not change the verdict"
    )
    parser.add_argument(
        "--seconds",
        type=int,
        default=20,
        metavar="N",
        help="how long each fault lasts, 10 to 600 (default: 20)",
    )
    parser.add_argument(
        "--untimed",
        action="store_true",
        help="for a busy machine: any pause passes that ends before the fault does; "
        "--clients gets longer timeouts",
    )
    parser.add_argument(
        "--out",
        type=Path,
        metavar="DIR",
        help="an empty or new directory for logs and histories (default: below ./quorate-chaos)",
    )
    _add_client_flags(parser)

    args = parser.parse_args()
    if not 10 <= args.seconds <= 600:
        parser.error("--seconds must be from 10 to 600")
    if not 1 <= args.jobs <= JOBS_MAX:
        parser.error(f"--jobs must be from 1 to {JOBS_MAX}")
    return run_to_verdict(partial(_run_faults if args.clients is None else _compare_clients, args))


def _add_client_flags(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("with --clients")
    group.add_argument(
        "--setups",
        type=arguments.list_of(SETUPS),
        default=list(SETUPS),
        metavar="A,B",
        help=f"some of {', '.join(SETUPS)}",
    )
    group.add_argument(
        "--without-rust", action="store_true", help="leave out the client that has to be compiled"
    )
    group.add_argument(
        "--jobs",
        type=int,
        default=2,
        metavar="N",
        help=f"how many clusters run at once, 1 to {JOBS_MAX} (default: 2)",
    )
    group.add_argument(
        "--reuse-etcd",
        type=Path,
        metavar="DIR",
        help="take etcd's results from the output of an earlier run with the same etcd",
    )


def _find_programs(needs_etcd: bool, clients: list[str]) -> dict[str, Path]:
    program_paths = {"QUORATE_BINARY": binaries.quorate_for_chaos()}
    if needs_etcd:
        program_paths["ETCD"] = binaries.etcd()
    if clients:
        program_paths[CLIENTS_DIR_VARIABLE] = programs.install(clients)
    return program_paths


def _enter_namespaces(report: Report, needs_etcd: bool, clients: list[str]) -> None:
    # The reason that the verdict gives if a signal ends the run.
    report.interruption = "interrupted."
    namespaces.require_root("outages need root, for network namespaces and loop devices")
    namespaces.enter(namespaces.NETWORK_AND_MOUNTS, partial(_find_programs, needs_etcd, clients))


def _compare_clients(args: argparse.Namespace, report: Report) -> None:
    clients = [
        client
        for client in programs.CLIENTS
        if not (args.without_rust and client == programs.RUST_CLIENT)
    ]
    _enter_namespaces(report, needs_etcd=True, clients=clients)

    outages = list(dict.fromkeys(args.clients or OUTAGES))
    matrix = Matrix(
        args.setups,
        outages,
        clients,
        is_timed=not args.untimed,
        clients_dir=Path(os.environ[CLIENTS_DIR_VARIABLE]),
        out=report.create_folder(args.out, "outages"),
    )
    if args.reuse_etcd:
        matrix.reuse_etcd_results(args.reuse_etcd)

    with temporary_processes("outages") as processes:
        matrix.run(processes, args.jobs)
    matrix.print_and_check_results()


def _run_faults(args: argparse.Namespace, report: Report) -> None:
    _enter_namespaces(report, needs_etcd=args.etcd, clients=[])
    out = report.create_folder(args.out, "outages")

    with temporary_processes("outages") as processes:
        network = Network(processes)
        testbed = Testbed(
            binaries.quorate_for_chaos(),
            network,
            NameResolution(processes.folder),
            args.seconds,
            is_timed=not args.untimed,
            out=out,
        )
        violations = _measure_pauses(testbed, args.faults, binaries.etcd() if args.etcd else None)

    print(f"\nFiles: {out}")
    if violations:
        raise Violation(f"{'; '.join(violations)}.")


def _measure_pauses(testbed: Testbed, fault_names: list[str], etcd: Path | None) -> list[str]:
    """Runs the faults, prints the table, and returns the violations of Quorate."""
    header = ["fault", "Quorate"]
    if etcd:
        header.append(f"etcd {binaries.version_of_etcd(etcd)}")

    rows = [header]
    violations = []
    for name in fault_names:
        fault = FAULTS[name]
        quorate_cell, violation = _run_trial(testbed, name, etcd=None)
        if violation:
            violations.append(f"{name}: {violation}")
        rows.append([fault.title, quorate_cell])
        if etcd:
            etcd_cell = ""
            if not fault.is_only_for_quorate:
                etcd_cell, _ = _run_trial(testbed, name, etcd)
            rows[-1].append(etcd_cell)

    _print_table("The longest pause of writes or reads at a member that should serve", rows)
    return violations


def _print_table(title: str, rows: list[list[str]]) -> None:
    print(f"{title}:\n\n{table(rows)}")


def _run_trial(testbed: Testbed, name: str, etcd: Path | None) -> tuple[str, str | None]:
    """Runs a fault on a new cluster, of etcd if that is given.

    Returns the cell of the table, and the violation, or None if there is none.
    """
    fault = FAULTS[name]
    store = "etcd" if etcd else "quorate"
    command = [str(etcd)] if etcd else [str(testbed.quorate), "node"]
    folder = testbed.out / f"{name}-{store}"

    with temporary_processes("outage", logs=folder) as processes:
        cluster = Cluster(processes, command, testbed.network, testbed.name_resolution)
        fault.prepare(cluster)
        load = Load(cluster.start_all().nodes)
        with load.running():
            impact, failure = _measure(cluster, load, fault, testbed.fault_seconds)

    cell = str(impact) if impact else "fails"
    log_progress(f"{name}, {store}: {cell}")
    if etcd or not impact:
        return cell, failure

    violation = impact.violation(fault.pause_seconds_max if testbed.is_timed else None)
    return cell, failure or violation or _check_history(testbed.quorate, load, fault, folder)


def _measure(
    cluster: Cluster, load: Load, fault: Fault, seconds: float
) -> tuple[FaultImpact | None, str | None]:
    """Injects the fault under load, and lets the cluster recover.

    Returns the impact, or None if the trial failed before it was measured. Also returns what went
    wrong with the members, such as one that has exited, or None.
    """
    # If no particular member must serve, any member may be down, so a lease cannot depend on one.
    load.start(fault.writes_large_values, renews_via_all_members=not fault.must_serve)
    cluster.processes.sleep(WARMUP_SECONDS)

    leader = cluster.nodes.index(cluster.leader())
    members_leader_first = [(leader + position) % MEMBER_COUNT for position in range(MEMBER_COUNT)]
    healthy = [members_leader_first[position] for position in fault.must_serve]

    began = time.monotonic()
    impact = None
    try:
        fault.inject(cluster, [cluster.nodes[member] for member in members_leader_first])
        cluster.processes.sleep(seconds)
        impact = FaultImpact.measure(load.observations, healthy, began, time.monotonic())

        cluster.repair()
        for node in cluster.nodes:
            if node.process.has_exited():
                cluster.start_node(node)
        cluster.wait_until_ready()

        load.stop()
        cluster.wait_until("all keys can be read", lambda: load.read_all(leader))
    except Failure as failure:
        return impact, str(failure).partition("\n")[0]
    return impact, None


def _check_history(quorate: Path, load: Load, fault: Fault, folder: Path) -> str | None:
    code = load.history.check(quorate, folder, has_other_writers=fault.writes_other_keys)
    if code not in (Verdict.PASSED, Verdict.FAILED):
        raise Failure(f"the history cannot be checked, see {folder / 'checks.txt'}")
    return f"the history is wrong, see {folder / 'checks.txt'}" if code else None
