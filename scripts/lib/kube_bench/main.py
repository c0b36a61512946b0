"""The command line.

--sides selects the systems to compare: etcd, another build ("against") and this tree ("this").
--rows selects the measurements, each of which yields figures: numbers with their titles.
Instead of that comparison, the form "long" grows one node to millions of pods, and "steady" runs
clusters for hours under a light load.
"""

import argparse
import os
import resource
import sys
from collections.abc import Callable
from pathlib import Path

from launcher import arguments, binaries
from launcher.processes import ROOT, Failure, exit_on_signals, log_progress, temporary_folder

from . import long, steady
from .pods import PodCluster, running_cluster
from .results import SYSTEMS, THIS_TREE, Results
from .rows import ROW_GROUPS, ROWS, Figures

# The exceptions with which a measurement fails. OSError is among them, because it is raised when
# the CPU clock or the /proc files of a node that has exited are read.
MEASUREMENT_ERRORS = (Failure, OSError)


def main(description: str) -> int:
    args = parse_arguments(description, sys.argv[1:])
    exit_on_signals()
    # Some measurements hold about a thousand connections.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    results = Results(args.json, args.add)
    try:
        quorate = binaries.quorate()
        node_commands = {
            system: _node_command(system, quorate, args, results)
            for system in SYSTEMS
            if system in args.sides
        }
        run = {"compare": _run_comparison, "long": _run_long, "steady": steady.run}[args.form]
        return 0 if run(node_commands, quorate, args, results) else 1
    except MEASUREMENT_ERRORS as failure:
        print(f"FAILED: {failure}", file=sys.stderr)
        return 1
    finally:
        if results.rows:
            print(f"\n{results.table()}", flush=True)


def parse_arguments(description: str, words: list[str]) -> argparse.Namespace:
    parser = arguments.parser(description)
    add = parser.add_argument
    add("form", nargs="?", default="compare", choices=["compare", "long", "steady"])
    add("--rows", help=f"some of the rows, with commas; for long, of {','.join(long.STEPS)}")
    add("--sides", help="some of etcd,against,this (default: all; for long, this)")
    add(
        "--against",
        metavar="REVISION",
        help="the revision or release to compare with, or the title of AGAINST_BINARY",
    )
    add(
        "--json",
        type=Path,
        default=ROOT / "target/bench-kube.json",
        help="where figures are saved (target/bench-kube.json)",
    )
    add(
        "--add",
        action="store_true",
        help="keep the figures in that file that are not measured again",
    )
    add(
        "--keep",
        type=Path,
        metavar="DIR",
        help="long: keep data and backup in DIR, and continue with those that are there",
    )
    add(
        "--many-pods",
        type=_positive_int,
        metavar="N",
        help="pods of list and restart (1,000,000), or of long (10,000,000)",
    )

    for flag, default, text in [
        ("pods", 150_000, "pods of update, p99, random and steady, and of the baseline of long"),
        ("updates", 60_000, "updates of update, random and long"),
        (
            "seconds",
            20,
            (
                "duration of leases and of each half of p99; lag takes half of it, "
                "and put a quarter twice"
            ),
        ),
        ("minutes", 120, "duration of steady"),
        ("rate", 500, "updates a second of p99 and steady, and of join in long"),
        ("leases", 1_000, "leases"),
        ("watchers", 1_000, "watchers of lag"),
        ("watch-rate", 100, "puts a second of lag"),
        ("stalled", 900, "watches that do not read, each on its own connection"),
        ("stalled-mb", 53, "MB of events for them"),
    ]:
        steady_default = steady.LOAD_DEFAULTS.get(flag)
        steady_note = f"; for steady, {steady_default:,}" if steady_default else ""
        add(
            f"--{flag}",
            type=_positive_int,
            default=default,
            metavar="N",
            help=f"{text} ({default:,}{steady_note})",
        )

    if parser.parse_args(words).form == "steady":
        parser.set_defaults(**steady.LOAD_DEFAULTS)
    args = parser.parse_args(words)

    def parse_selection(choices: list[str], text: str | None, default: list[str]) -> list[str]:
        names = text.split(",") if text else default
        for name in set(names) - set(choices):
            parser.error(f"{name!r} is none of {', '.join(choices)}")
        return names

    is_long = args.form == "long"
    rows = list(long.STEPS) if is_long else ROWS
    systems = [
        system
        for system in SYSTEMS
        if system != "against" or args.against or os.environ.get("AGAINST_BINARY")
    ]
    # Filling etcd with many pods takes long. If there is another build to compare with, that is
    # only done on request.
    args.skips_large_etcd_rows = not args.sides and "against" in systems
    args.rows = parse_selection(rows, args.rows, rows)
    args.sides = parse_selection(systems, args.sides, [THIS_TREE] if is_long else systems)
    args.many_pods = args.many_pods or (10_000_000 if is_long else 1_000_000)

    if is_long and (len(args.sides) > 1 or "etcd" in args.sides):
        parser.error("long takes one side: this or against")
    if args.form == "steady" and args.rows != rows:
        parser.error("steady has no rows to choose from")
    if args.keep and not is_long:
        parser.error("--keep is only for long")
    return args


def _positive_int(text: str) -> int:
    digits = text.replace(",", "")
    if not digits.isdecimal() or int(digits) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is no positive number")
    return int(digits)


def _node_command(
    system: str, quorate: Path, args: argparse.Namespace, results: Results
) -> list[str]:
    """Returns the command that starts a node, and records the system's title in `results`."""
    if system == "etcd":
        etcd = binaries.etcd()
        results.titles[system] = f"etcd {binaries.version_of_etcd(etcd)}"
        return [str(etcd)]
    if system == THIS_TREE:
        results.titles[system] = "Quorate"
        return [str(quorate), "node"]
    results.titles[system], program = binaries.baseline_build(args.against)
    return [str(program), "node"]


def _run_comparison(
    node_commands: dict[str, list[str]], quorate: Path, args: argparse.Namespace, results: Results
) -> bool:
    """Measures the rows on each system, and returns whether all succeeded.

    After a failure, only the remaining rows on the same cluster are skipped.
    """
    has_succeeded = True
    for group in ROW_GROUPS:
        rows = {name: row for name, row in group.rows.items() if name in args.rows}
        for system, command in node_commands.items():
            is_large_etcd_group = system == "etcd" and group.has_many_pods
            if not rows or (is_large_etcd_group and args.skips_large_etcd_rows):
                continue

            try:
                with (
                    temporary_folder("bench") as folder,
                    running_cluster(command, quorate, folder, group.node_count) as cluster,
                ):
                    for name, row in rows.items():
                        _measure(name, row, system, cluster, args, results)
            except MEASUREMENT_ERRORS as failure:
                log_progress(f"FAILED: {failure}")
                has_succeeded = False
    return has_succeeded


def _run_long(
    node_commands: dict[str, list[str]], quorate: Path, args: argparse.Namespace, results: Results
) -> bool:
    ((system, command),) = node_commands.items()
    with temporary_folder("bench") as temporary:
        folder = (args.keep or temporary).absolute()
        folder.mkdir(parents=True, exist_ok=True)
        with running_cluster(command, quorate, folder, size=1) as cluster:
            cluster.pod_count = long.count_pods(cluster)
            for name, step in long.STEPS.items():
                if name in args.rows:
                    cluster.reset_peak_memory()
                    _measure(f"long {name}", step, system, cluster, args, results)

    baseline_rate = long.update_rate(results.rows.get("long baseline", {}), system)
    rate_with_many_pods = long.update_rate(results.rows.get("long update", {}), system)
    if baseline_rate and rate_with_many_pods:
        results.add(
            "long update",
            "updates a second, against the baseline",
            system,
            rate_with_many_pods / baseline_rate,
        )
    return True


def _measure(
    name: str,
    row: Callable[[PodCluster, argparse.Namespace], Figures],
    system: str,
    cluster: PodCluster,
    args: argparse.Namespace,
    results: Results,
) -> None:
    log_progress(f"{name}: {results.titles[system]}")
    for index, (title, value) in enumerate(row(cluster, args)):
        # Figures of an earlier run (--add) are only dropped once there is a new one.
        if index == 0:
            results.remove_figures(name, system)
        results.add(name, title, system, value)

    while cluster.errors:
        kind, count = cluster.errors.popitem()
        results.add(name, f"errors: {kind}", system, count)
