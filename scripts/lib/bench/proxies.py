"""The CPU time that the balancer, HAProxy and nginx need to forward a request."""

from argparse import Namespace
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from launcher.processes import HOST, Failure

from .cluster import start_empty_cluster
from .command_line import print_progress
from .comparison import format_ratio
from .http_load import run_wrk
from .load import run_load
from .proxy_servers import LARGE_PAGE, SMALL_PAGE, Proxy, start_proxies
from .usage import cpu_seconds

REFERENCE_PROXY = "HAProxy"
GRPC_CLIENTS = 128
GRPC_PUTS = f"gRPC put, {GRPC_CLIENTS} clients"


@dataclass(frozen=True)
class PageLoad:
    path: str
    clients: int
    reuses_connections: bool = True


PAGE_LOADS = {
    "1 kB, 1 client": PageLoad(SMALL_PAGE, clients=1),
    "1 kB, 64 clients": PageLoad(SMALL_PAGE, clients=64),
    "1 kB, a new connection each": PageLoad(SMALL_PAGE, clients=16, reuses_connections=False),
    "1 MB, 8 clients": PageLoad(LARGE_PAGE, clients=8),
}


@dataclass(frozen=True)
class Cost:
    requests_per_second: float
    cpu_us: float


# For each load and proxy, one cost per round.
Costs = dict[str, dict[str, list[Cost]]]


def measure(builds: dict[str, Path], args: Namespace) -> str:
    """Measures the balancer of each build beside the peers. The keys of `builds` are titles."""
    quorate = builds["Quorate"]
    costs: Costs = defaultdict(lambda: defaultdict(list))
    with start_empty_cluster([str(quorate), "node"], quorate) as cluster:
        proxies = start_proxies(cluster, builds)
        for number in range(1, args.rounds + 1):
            print_progress(f"proxies, round {number} of {args.rounds}")
            for load in [*PAGE_LOADS, GRPC_PUTS]:
                for title, proxy in proxies.items():
                    costs[load][title].append(_measure_load(load, proxy, quorate, args.seconds))
    return summary(costs)


def summary(costs: Costs) -> str:
    lines = [
        f"| load | proxy | requests/s | CPU µs per request | ratio to {REFERENCE_PROXY} |",
        "| --- | --- | --- | --- | --- |",
    ]
    for load, costs_by_proxy in costs.items():
        reference_us = [cost.cpu_us for cost in costs_by_proxy[REFERENCE_PROXY]]
        for title, rounds in costs_by_proxy.items():
            rate = median(cost.requests_per_second for cost in rounds)
            cpu_us = [cost.cpu_us for cost in rounds]
            ratio = format_ratio(reference_us, cpu_us)
            lines.append(f"| {load} | {title} | {rate:,.0f} | {median(cpu_us):.1f} | {ratio} |")
    return "\n".join(lines)


def _measure_load(load: str, proxy: Proxy, quorate: Path, seconds: int) -> Cost:
    cpu_before = cpu_seconds(proxy.process.pid)
    if load == GRPC_PUTS:
        requests, rate = _send_puts(proxy, quorate, seconds)
    else:
        requests, rate = _request_pages(load, proxy, seconds)
    return Cost(rate, (cpu_seconds(proxy.process.pid) - cpu_before) * 1e6 / requests)


def _request_pages(name: str, proxy: Proxy, seconds: int) -> tuple[int, float]:
    """Returns the number of requests and their rate."""
    load = PAGE_LOADS[name]
    headers = [] if load.reuses_connections else ["-H", "Connection: close"]
    url = f"http://{HOST}:{proxy.web_port}{load.path}"
    sample = run_wrk(f"{proxy.process.name}, {name}", load.clients, seconds, *headers, url)
    return sample.requests, sample.requests_per_second


def _send_puts(proxy: Proxy, quorate: Path, seconds: int) -> tuple[int, float]:
    """Returns the number of puts and their rate."""
    load = ["bench", "put", f"--clients={GRPC_CLIENTS}", f"--duration={seconds}s"]
    result = run_load([str(quorate), *load, f"--endpoints={HOST}:{proxy.grpc_port}"])
    if result["errors"]:
        raise Failure(f"{result['errors']} puts through {proxy.process.name} failed")
    return result["ops"], result["ops_per_s"]
