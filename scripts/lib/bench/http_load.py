"""Loads on web servers: wrk, and one client that alternates between them."""

import re
import socket
import time
from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median

from launcher.processes import Failure, output_of

MICROSECONDS_PER_UNIT = {"us": 1, "ms": 1e3, "s": 1e6}
REQUESTS_PER_TURN = 100
# A slower response fails the measurement.
TIMEOUT_SECONDS = 10


@dataclass(frozen=True)
class Sample:
    requests_per_second: float
    median_us: float
    requests: int = 0


def run_wrk(name: str, clients: int, seconds: int, *arguments: str) -> Sample:
    options = ["--latency", "-t1", f"-c{clients}", f"-d{seconds}s", f"--timeout={TIMEOUT_SECONDS}s"]
    return parse_wrk(name, output_of(["wrk", *options, *arguments]))


def parse_wrk(name: str, output: str) -> Sample:
    if "Non-2xx" in output or "Socket errors" in output:
        raise Failure(f"some requests failed ({name}):\n{output}")

    latency = re.search(r"^ *50% +([\d.]+)(us|ms|s)", output, re.MULTILINE)
    rate = re.search(r"^Requests/sec: *([\d.]+)", output, re.MULTILINE)
    requests = re.search(r"^ *(\d+) requests in ", output, re.MULTILINE)
    if not latency or not rate or not requests:
        raise Failure(f"wrk printed no results ({name}):\n{output}")
    median_latency, unit = latency.groups()
    median_us = float(median_latency) * MICROSECONDS_PER_UNIT[unit]
    return Sample(float(rate[1]), median_us, int(requests[1]))


def measure_alternately(addresses: dict[str, str], seconds: float) -> dict[str, float]:
    """The median latency in microseconds of the home page at each address."""
    latencies_us: dict[str, list[float]] = {name: [] for name in addresses}
    with ExitStack() as stack:
        clients = {
            name: stack.enter_context(_connect(address)) for name, address in addresses.items()
        }

        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for name, client in clients.items():
                for _ in range(REQUESTS_PER_TURN):
                    start = time.perf_counter()
                    _get_home_page(client)
                    latencies_us[name].append((time.perf_counter() - start) * 1e6)
    return {name: median(values) for name, values in latencies_us.items()}


def _connect(address: str) -> socket.socket:
    host, port = address.split(":")
    return socket.create_connection((host, int(port)))


def _get_home_page(client: socket.socket) -> None:
    """Requests the home page, and reads the whole response.

    http.client is not used, because its time for parsing headers would count against the proxy that
    sets them.
    """
    # The cookie keeps the balancer from answering from its cache.
    client.sendall(b"GET / HTTP/1.1\r\nHost: shop\r\nCookie: seen=1\r\n\r\n")
    head, _, body = client.recv(65536).partition(b"\r\n\r\n")
    length = re.search(rb"content-length: (\d+)", head)
    if not head.startswith(b"HTTP/1.1 200") or not length:
        raise Failure(f"unexpected response: {head!r}")
    if missing_bytes := int(length[1]) - len(body):
        client.recv(missing_bytes, socket.MSG_WAITALL)
