"""The stages of scripts/chaos/upgrade-system. A `Site` is one cluster."""

import argparse
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from launcher import binaries
from launcher.minio import Minio
from launcher.processes import Failure, log_progress, temporary_processes
from launcher.site import Site
from launcher.verdict import Report, Violation, run_to_verdict

from .builds import Build, find_builds, parse_arguments
from .checks import Checks
from .load import Load, Watch
from .system import Status, System

UNFINISHED_UPGRADE_FINDINGS = {"releases-differ", "formats-held-back"}


def main(description: str) -> int:
    return run_to_verdict(partial(_run, parse_arguments(description)))


def _run(args: argparse.Namespace, report: Report) -> None:
    earlier, current = find_builds()
    minio_program = binaries.minio()
    out_folder = report.create_folder(args.out, "upgrade-system")
    report.footer = [f"Files: {out_folder}"]

    with temporary_processes("upgrade", logs=out_folder) as processes:
        minio = Minio(minio_program, processes)
        minio.start()
        system = System(processes, minio, earlier)
        system.start()

        load = Load(system)
        with load.running():
            load.start()
            load.wait_for_writes()
            Drill(system, load).run(earlier, current)

    report.figures = {
        "keys": len(load.ledger.keys),
        "names": len(load.ledger.names),
        "refreshes": sum(load.refreshes.counts.values()),
        "failed requests": len(load.failures),
    }
    report.summary = [", ".join(f"{title}: {count}" for title, count in report.figures.items())]


class Drill:
    def __init__(self, system: System, load: Load) -> None:
        self._system = system
        self._load = load
        self._checks = Checks(system, load)
        self._watch = Watch(system)

    def run(self, earlier: Build, current: Build) -> None:
        system, checks = self._system, self._checks
        checks.check_all(self._watch)
        backup = system.processes.folder / "before-upgrade.db"
        system.run("snapshot", "save", str(backup), *system.primary.client_flags())

        with _stage("the upgrade with held-back formats"):
            self._upgrade(current, held_at=earlier.release)
            checks.check_all(self._watch)

        with _stage("the rollback"):
            self._roll_back(earlier)
            checks.check_all(self._watch)

        with _stage("the complete upgrade"):
            self._upgrade_completely(current)
            checks.check_all(self._watch)

        # Now the logs have entries that the earlier release cannot read.
        with _stage("the rollback of the complete upgrade"):
            self._roll_back(earlier)
            checks.check_all(self._watch)

        with _stage("the final upgrade"):
            self._upgrade_completely(current)
            checks.check_all(self._watch)

        with _stage("the promotion of the standby"):
            # The old primary ends all watches when it is fenced.
            self._watch.process.kill()
            system.promote_standby()
            checks.check_archive(*checks.check_primary())

    def _upgrade(self, build: Build, held_at: str | None) -> None:
        self._replace_nodes(self._system.standby, build, held_at)
        self._replace_nodes(self._system.primary, build, held_at)
        self._replace_frontend(build)

    def _upgrade_completely(self, build: Build) -> None:
        self._upgrade(build, held_at=None)
        for site in (self._system.standby, self._system.primary):
            self._system.wait_for_status(site, "the upgrade is complete", _is_upgrade_complete)

    def _roll_back(self, build: Build) -> None:
        """Reverses the order of an upgrade, so that no other mix of releases occurs."""
        self._replace_frontend(build)
        self._replace_nodes(self._system.primary, build, held_at=None)
        self._replace_nodes(self._system.standby, build, held_at=None)

    def _replace_nodes(self, site: Site, build: Build, held_at: str | None) -> None:
        leader = site.leader()
        followers = [node for node in site.nodes if node is not leader]
        for node in [*followers, leader]:
            self._system.replace_node(site, node, build, held_at)
            self._load.wait_for_writes()

    def _replace_frontend(self, build: Build) -> None:
        log_progress(f"  the balancer, the web apps and the command line get {build.release}")
        self._system.commands.program = build.program
        self._system.restart_frontend()
        self._load.wait_for_writes()


@contextmanager
def _stage(name: str) -> Iterator[None]:
    """The system has worked before each stage, so any failure in one is a violation."""
    log_progress(name)
    try:
        yield
    except (Failure, Violation) as error:
        raise Violation(f"in {name}, {error}") from None


def _is_upgrade_complete(status: Status) -> bool:
    return not UNFINISHED_UPGRADE_FINDINGS & {problem.get("code") for problem in status["problems"]}
