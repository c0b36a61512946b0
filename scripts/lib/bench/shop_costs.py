"""The latency that the balancer adds to a page of the example shop, and the shop to a put.

The pages come from a storefront, which is a web server of the example shop.
"""

from argparse import Namespace
from collections import defaultdict
from pathlib import Path
from statistics import median

from launcher.processes import HOST, temporary_processes

from .command_line import print_progress
from .http_load import Sample, measure_alternately, run_wrk
from .load import run_load
from .shop import (
    BALANCER_PORT,
    HAPROXY_PORT,
    PLAIN_HAPROXY_PORT,
    STATIC_PORT,
    STORE_PORT,
    Shop,
)

# Latency is measured with one client, and throughput with many.
ONE_CLIENT = 1
MANY_CLIENTS = 32
PROXIES = {
    # This one only forwards requests, while `haproxy` also sets headers such as a request ID.
    "haproxy-plain": f"{HOST}:{PLAIN_HAPROXY_PORT}",
    "haproxy": f"{HOST}:{HAPROXY_PORT}",
    "quorate": f"{HOST}:{BALANCER_PORT}",
}

# For the name of each server or operation, one sample per round.
SamplesByName = dict[str, list[Sample]]


def summary(
    pages: dict[int, SamplesByName], writes: SamplesByName, alternating_us: dict[str, float]
) -> str:
    """Formats the report.

    The keys of `pages` are numbers of clients. `alternating_us` has the median latency of each
    server for a single client that alternates between all of them.
    """

    def latency(samples: list[Sample]) -> str:
        return _median_and_range([sample.median_us for sample in samples])

    lines = [
        "| through | pages/s, 32 clients | median latency in µs, 1 client |",
        "| --- | --- | --- |",
    ]
    for name, samples in pages[MANY_CLIENTS].items():
        rate = _median_and_range([sample.requests_per_second for sample in samples])
        lines.append(f"| {name} | {rate} | {latency(pages[ONE_CLIENT][name])} |")

    lines.append(
        f"\nMedian time in µs of an order: {latency(writes['order'])}; of a put: "
        f"{latency(writes['put'])}"
    )
    added_latencies = ", ".join(
        f"{name} {alternating_us[name] - alternating_us['storefront']:.1f}" for name in PROXIES
    )
    lines.append(f"Added latency in µs, one client that alternates: {added_latencies}")
    return "\n".join(lines)


def _median_and_range(values: list[float]) -> str:
    return f"{median(values):,.0f} ({min(values):,.0f}–{max(values):,.0f})"


def measure(binaries: Path, args: Namespace) -> str:
    with temporary_processes("bench-web") as processes:
        shop = Shop(processes, binaries)
        shop.start()

        addresses = {"storefront": shop.storefront_address(1), **PROXIES}
        pages = _measure_pages(addresses, args)
        # The latencies of the proxies differ by less than the noise between rounds, so they are
        # compared with a client that alternates quickly.
        alternating_us = measure_alternately(addresses, args.seconds * args.rounds * 2)
        # Writes are measured last, because they add a product to the page, and the payments service
        # keeps processing the orders for a while.
        writes = _measure_writes(shop, binaries / "quorate", args)
    return summary(pages, writes, alternating_us)


def _measure_pages(addresses: dict[str, str], args: Namespace) -> dict[int, SamplesByName]:
    wrk_arguments = {
        # The baseline: a server that only returns a saved copy of the page.
        "axum": [f"http://{HOST}:{STATIC_PORT}/"],
        # The balancer caches the page only for visitors without cookies.
        **{
            name: ["-H", "Cookie: seen=1", f"http://{address}/"]
            for name, address in addresses.items()
        },
        "quorate-cache": [f"http://{HOST}:{BALANCER_PORT}/"],
    }

    pages: dict[int, SamplesByName] = {
        ONE_CLIENT: defaultdict(list),
        MANY_CLIENTS: defaultdict(list),
    }
    for number in range(1, args.rounds + 1):
        print_progress(f"pages, round {number} of {args.rounds}")
        for clients, samples in pages.items():
            for name, arguments in wrk_arguments.items():
                samples[name].append(run_wrk(name, clients, args.seconds, *arguments))
    return pages


def _measure_writes(shop: Shop, quorate: Path, args: Namespace) -> SamplesByName:
    script = shop.prepare_orders()
    client = [
        str(quorate),
        "--user",
        f"root:{shop.password('root')}",
        "--endpoints",
        f"{HOST}:{STORE_PORT}",
    ]

    samples: SamplesByName = defaultdict(list)
    for number in range(1, args.rounds + 1):
        print_progress(f"orders, round {number} of {args.rounds}")
        puts = run_load(
            [*client, "bench", "put", "--clients", "1", "--duration", f"{args.seconds}s"]
        )
        samples["put"].append(Sample(puts["ops_per_s"], puts["p50_ms"] * 1000))

        url = f"http://{HOST}:{BALANCER_PORT}/orders"
        samples["order"].append(run_wrk("order", ONE_CLIENT, args.seconds, "-s", str(script), url))
    return samples
