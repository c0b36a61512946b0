"""The months and years of scripts/chaos/ten-years."""

import argparse
from functools import partial
from pathlib import Path
from random import Random

from bench.usage import cpu_seconds
from launcher import arguments, binaries
from launcher.processes import Failure, log_progress, temporary_processes
from launcher.verdict import Report, Violation, run_to_verdict, table

from . import growth, measurements
from .clock import JumpingClock
from .growth import Comparison, Kind, Sample
from .health import find_problems
from .load import Load
from .settings import DEPLOYMENTS, node_settings
from .system import Server, System

MONTH_SECONDS = 30 * 24 * 3600
MONTHS_PER_YEAR = 12
# Certificates last a year, and warnings begin 30 days before that.
MONTHS_PER_CERTIFICATE = 11
# The first year fills the store and the caches.
EARLY_YEAR = 2
# The CAs last ten years.
YEARS_MAX = 10
ROUNDS_PER_MONTH = 60
ELECTIONS_PER_MONTH = 12
# Three limits cannot be scaled down, so the drill reaches them before the first year. A member
# remembers 4,096 terms and 4 MiB of changes to leases, and the log reuses its files of 16 MiB once
# it has filled a few.
WARM_UP_ELECTIONS = 6000
WARM_UP_LEASES = 16_000
WARM_UP_MEBIBYTES = 96
# The small quota allows only about 2,000 leases without keys.
LEASES_AT_ONCE = 1000
REPLACEMENTS_PER_MONTH = 2
KILL_DELAY_SECONDS_MAX = 0.2
# A jump is not idle time, in which a real month lets threads end and the allocator return memory.
IDLE_SECONDS = 3
HEALTH_POLL_SECONDS = 0.2
HEALTH_SECONDS_MAX = 60


def main(description: str) -> int:
    parser = arguments.parser(description)
    parser.add_argument(
        "--settings",
        choices=DEPLOYMENTS,
        default="compose",
        help="those of docker-compose.yml (the default), or of deploy/systemd/node.env",
    )
    parser.add_argument(
        "--years", type=int, choices=range(EARLY_YEAR + 1, YEARS_MAX + 1), default=YEARS_MAX
    )
    parser.add_argument(
        "--plant-leak",
        action="store_true",
        help="makes the nodes lose some memory with each sync, which must fail the run",
    )
    parser.add_argument("--seed", type=int, default=Random().getrandbits(32), metavar="N")
    parser.add_argument("--out", type=Path, metavar="DIR", help="for logs and the verdict")
    return run_to_verdict(partial(_run, parser.parse_args()))


def _run(args: argparse.Namespace, report: Report) -> None:
    program = binaries.quorate()
    out_folder = report.create_folder(args.out, "ten-years", args.seed)
    report.footer = [f"Seed: {args.seed}", f"Files: {out_folder}"]

    with temporary_processes("ten-years", logs=out_folder) as processes:
        clock = JumpingClock(processes.folder, args.plant_leak)
        system = System(processes, program, clock, node_settings(args.settings))
        system.start()

        drill = Drill(system, clock, Random(args.seed))
        drill.warm_up()
        try:
            years = [
                drill.run_year(year, is_compared=year in (EARLY_YEAR, args.years))
                for year in range(1, args.years + 1)
            ]
        finally:
            report.figures = {"months": _series_by_title(drill.samples)}
        report.summary = [drill.summary()]

    comparisons = growth.compare(years[EARLY_YEAR - 1], years[-1])
    report.summary.insert(0, _comparison_table(comparisons, args.years))
    if grown := [f"{each.subject} ({each.kind.unit})" for each in comparisons if each.has_grown]:
        raise Violation(f"grown without the data: {', '.join(grown)}")


class Drill:
    def __init__(self, system: System, clock: JumpingClock, random: Random) -> None:
        self.samples: list[Sample] = []
        self._system = system
        self._clock = clock
        self._random = random
        self._load = Load(system, random)

    def warm_up(self) -> None:
        log_progress("filling the list of terms, the journal of leases and the log")
        self._system.elect(WARM_UP_ELECTIONS)

        grant_and_revoke = ["bench", "lease", f"--total={LEASES_AT_ONCE}", "--keepalives=0"]
        for _ in range(WARM_UP_LEASES // LEASES_AT_ONCE):
            if errors := self._system.run_for_json(*grant_and_revoke)["errors"]:
                raise Failure(f"cannot grant and revoke leases: {errors}")

        for _ in range(WARM_UP_MEBIBYTES):
            leader = self._system.cluster.leader()
            for _ in range(16):
                leader.must_put("filler", 1 << 16)
            revision = leader.call("maintenance/status", {}).json()["header"]["revision"]
            self._system.run("compact", "--physical", revision)

    def run_year(self, year: int, *, is_compared: bool) -> list[Sample]:
        log_progress(f"year {year}")
        for month in range(1, MONTHS_PER_YEAR + 1):
            try:
                self.samples.append(self._run_month(IDLE_SECONDS if is_compared else 0))
            except (Failure, Violation) as error:
                raise Violation(f"in month {month} of year {year}, {error}") from None
        return self.samples[-MONTHS_PER_YEAR:]

    def summary(self) -> str:
        term = self._system.cluster.leader().call("maintenance/status", {}).json()["raftTerm"]
        return (
            f"{term} terms, {len(self.samples) * REPLACEMENTS_PER_MONTH} replaced members, "
            f"{self._load.request_count} requests, of which {self._load.repeated_count} were "
            "repeated during faults"
        )

    def _run_month(self, idle_seconds: float) -> Sample:
        self._clock.jump(MONTH_SECONDS)
        self._wait_until_healthy()

        sample = self._measure_requests()
        self._system.processes.sleep(idle_seconds)
        sample |= self._measure_resources()
        with self._load.running_during_faults():
            sample |= self._inject_faults()

        self._load.check_and_remove_names()
        self._system.run("archive", "verify", self._archive_url())
        if (len(self.samples) + 1) % MONTHS_PER_CERTIFICATE == 0:
            self._system.renew_certificates()
        return sample

    def _archive_url(self) -> str:
        return self._system.directories["archive"].as_uri()

    def _wait_until_healthy(self) -> None:
        """A jump ends all leases, logins and timeouts at once, so the servers need a moment."""
        self._system.processes.poll(
            "the system is healthy",
            partial(find_problems, self._system),
            lambda problems: not problems,
            HEALTH_POLL_SECONDS,
            HEALTH_SECONDS_MAX,
            explain=lambda problems: "".join(f"\n  {problem}" for problem in problems),
        )

    def _servers(self) -> dict[str, Server]:
        system = self._system
        pools = {"node": system.nodes, "balancer": system.balancers, "web app": system.web_apps}
        return {
            f"{kind} {number}": server
            for kind, pool in pools.items()
            for number, server in enumerate(pool, start=1)
        }

    def _measure_requests(self) -> Sample:
        pids = {name: server.process.pid for name, server in self._servers().items()}
        seconds_before = {name: cpu_seconds(pid) for name, pid in pids.items()}
        count_before = self._load.request_count

        self._load.run_rounds(ROUNDS_PER_MONTH)

        count = self._load.request_count - count_before
        return {
            (name, Kind.REQUEST_TIME): (cpu_seconds(pid) - seconds_before[name]) * 1e6 / count
            for name, pid in pids.items()
        }

    def _measure_resources(self) -> Sample:
        sample: Sample = {}
        for name, server in self._servers().items():
            sample |= measurements.of_server(name, server)
        for name, directory in self._system.directories.items():
            sample |= measurements.of_directory(name, directory)
        return sample

    def _inject_faults(self) -> Sample:
        """Returns how long the killed servers have taken to start."""
        self._system.elect(ELECTIONS_PER_MONTH + self._random.randrange(3))

        sample: Sample = {}
        for name in ("node 2", "balancer 2", "web app 2"):
            server = self._servers()[name]
            self._system.processes.sleep(self._random.uniform(0, KILL_DELAY_SECONDS_MAX))
            self._system.crash(server)
            sample[name, Kind.START_TIME] = cpu_seconds(server.process.pid) * 1000

        for _ in range(REPLACEMENTS_PER_MONTH):
            self._system.replace_last_node()
        return sample


def _series_by_title(samples: list[Sample]) -> dict[str, list[int]]:
    series: dict[str, list[int]] = {}
    for sample in samples:
        for (subject, kind), value in sample.items():
            series.setdefault(f"{subject}: {kind.unit}", []).append(round(value))
    return series


def _comparison_table(comparisons: list[Comparison], last_year: int) -> str:
    rows = [["", "", f"median of year {EARLY_YEAR}", "maximum", f"median of year {last_year}", ""]]
    for each in sorted(comparisons, key=lambda each: (each.subject, each.kind.name)):
        values = (each.early_median, each.early_maximum, each.late_median)
        cells = [f"{value:,.0f}" for value in values]
        rows.append([each.subject, each.kind.unit, *cells, "GROWN" if each.has_grown else ""])
    return table(rows)
