"""The CPU time of a registration and of the front page, in all processes together."""

import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, dataclass
from functools import partial
from pathlib import Path
from secrets import token_hex
from statistics import median

from .cluster import WRITE_BACK_SECONDS
from .command_line import print_progress
from .http_load import Sample, run_wrk
from .live_pages import open_pages
from .name_system import NameSystem, start_name_system
from .usage import cpu_seconds, proc_field

CLIENTS = 32
SHORT_LIST_NAMES = 8500
LIVE_PAGES = 1000
REGISTRATION = "registration"

# For wrk. Its argument makes the names differ from those of other rounds.
REGISTRATION_SCRIPT = """\
local prefix, number = nil, 0
function init(args) prefix = args[1] end
function request()
  number = number + 1
  local body = string.format('{"name":"%s %d"}', prefix, number)
  return wrk.format("POST", "/api/names", {["Content-Type"] = "application/json"}, body)
end
"""


@dataclass(frozen=True)
class Cost:
    requests_per_second: float
    # CPU time per request.
    nodes_us: float
    balancer_us: float
    web_apps_us: float
    # The memory of the larger web app afterwards.
    web_memory_mib: float

    @property
    def total_us(self) -> float:
        return self.nodes_us + self.balancer_us + self.web_apps_us


def measure(quorate: Path, args: Namespace) -> str:
    costs: dict[str, list[Cost]] = defaultdict(list)
    with start_name_system(quorate) as system:

        def measure_rounds(name: str, run_round: Callable[[NameSystem, int], Cost]) -> None:
            print_progress(f"names: {name}")
            costs[name] = [run_round(system, args.seconds) for _ in range(args.rounds)]

        _fill_and_settle(system, SHORT_LIST_NAMES)
        measure_rounds(f"front page, {SHORT_LIST_NAMES:,} names", _show_front_page)
        measure_rounds("front page, 1 client", partial(_show_front_page, clients=1))
        measure_rounds(REGISTRATION, _register)

        if args.names > system.front_page_number("data-total"):
            _fill_and_settle(system, args.names)
            measure_rounds(f"front page, {args.names:,} names", _show_front_page)

        # Last, because a web app keeps some of the memory of its connections.
        measure_rounds(f"registration, {LIVE_PAGES:,} open pages", _register_with_open_pages)
    return summary(costs)


def summary(costs: dict[str, list[Cost]]) -> str:
    """Formats the medians. `costs` has one entry per round for each load."""
    lines = [
        (
            "| load | per second | CPU µs: nodes | balancer | web apps | total "
            "| ratio to a registration | MiB per web app |"
        ),
        "| --- | --- | --- | --- | --- | --- | --- | --- |",
    ]
    registration_us = median(cost.total_us for cost in costs[REGISTRATION])
    for load, rounds in costs.items():
        *rate_and_cpu, memory_mib = map(median, zip(*map(astuple, rounds), strict=True))
        total_us = median(cost.total_us for cost in rounds)
        cells = [
            load,
            *(f"{number:,.0f}" for number in [*rate_and_cpu, total_us]),
            f"{total_us / registration_us:.2f}",
            f"{memory_mib:.0f}",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _fill_and_settle(system: NameSystem, total: int) -> None:
    system.fill(total)
    time.sleep(WRITE_BACK_SECONDS)


def _show_front_page(system: NameSystem, seconds: int, clients: int = CLIENTS) -> Cost:
    return _cost_of(system, lambda: run_wrk("front page", clients, seconds, system.url))


def _register(system: NameSystem, seconds: int) -> Cost:
    return _cost_of(system, lambda: _run_registrations(system, seconds))


def _register_with_open_pages(system: NameSystem, seconds: int) -> Cost:
    with open_pages(system, LIVE_PAGES) as pages, ThreadPoolExecutor() as pool:

        def register_and_deliver() -> Sample:
            registrations = pool.submit(_run_registrations, system, seconds)
            pages.read_until(registrations.done)
            pages.confirm_delivery()
            return registrations.result()

        cost = _cost_of(system, register_and_deliver)
        print_progress(f"  {pages.reloads} pages fell behind and had to reload")
        return cost


def _run_registrations(system: NameSystem, seconds: int) -> Sample:
    script = system.cluster.processes.folder / "register.lua"
    script.write_text(REGISTRATION_SCRIPT)
    prefix = token_hex(4)
    return run_wrk(REGISTRATION, CLIENTS, seconds, "-s", str(script), system.url, "--", prefix)


def _cost_of(system: NameSystem, run_load: Callable[[], Sample]) -> Cost:
    web_pids = [process.pid for process in system.web_apps]
    groups = [system.cluster.pids, [system.balancer.process.pid], web_pids]

    def cpu_seconds_by_group() -> list[float]:
        return [sum(map(cpu_seconds, pids)) for pids in groups]

    before = cpu_seconds_by_group()
    sample = run_load()
    nodes_us, balancer_us, web_apps_us = (
        (end - start) * 1e6 / sample.requests
        for start, end in zip(before, cpu_seconds_by_group(), strict=True)
    )

    memory_mib = max(proc_field(pid, "status", "VmRSS") for pid in web_pids) / 1024
    return Cost(sample.requests_per_second, nodes_us, balancer_us, web_apps_us, memory_mib)
