"""Runs the balancer and the web apps of an instrumented build, for profile-guided optimization.

The compiler optimizes code that the training never runs for size. The requests imitate browsers, so
they differ from those of the benchmarks, and they need no program besides Python.
"""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from launcher.processes import HOST, Failure

from .command_line import print_progress
from .live_pages import open_pages
from .load import run_load
from .name_system import CALL_SECONDS_MAX, NameSystem, start_name_system

VISITORS = 8
OPEN_PAGES = 10
# Python sends requests much more slowly than `quorate bench`. If the visitors had no more time than
# one of its loads, their code would seem rarely used.
VISITOR_TIME_FACTOR = 15
BROWSER_HEADERS = {
    "User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0",
    "Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "Accept-Language": "en-US,en;q=0.5",
    "Connection": "keep-alive",
    "Cookie": "theme=dark",
}
FORM_HEADERS = BROWSER_HEADERS | {"Content-Type": "application/x-www-form-urlencoded"}
# What a visitor requests before registering a name.
VISITED_PATHS = ["/", "/assets/style.css", "/assets/live.js", *["/assets/icon.svg"] * 5, "/"]
GRPC_LOADS = [
    "put --clients 3 --value-size 700",
    "mixed --write-percent 30 --clients 48",
    "range --consistency s --clients 80",
    "update --clients 24",
    "watch --watchers 4 --writers 12",
]


def train(quorate: Path, seconds: int) -> None:
    with start_name_system(quorate) as system:
        print_progress("training: visitors")
        deadline = time.monotonic() + seconds * VISITOR_TIME_FACTOR
        with open_pages(system, OPEN_PAGES) as pages, ThreadPoolExecutor(VISITORS) as pool:
            visitors = [
                pool.submit(_visit_until, system, deadline, number) for number in range(VISITORS)
            ]
            pages.read_until(lambda: all(visitor.done() for visitor in visitors))
            for visitor in visitors:
                visitor.result()

        print_progress("training: gRPC through the balancer")
        flags = [f"--duration={seconds}s", f"--endpoints={HOST}:{system.balancer.grpc_port}"]
        for load in GRPC_LOADS:
            run_load([str(quorate), "bench", *load.split(), *flags])

        # A process that is killed writes no profile.
        nodes = [node.process for node in system.cluster.nodes]
        for process in [*system.web_apps, system.balancer.process, *nodes]:
            process.terminate()


def _visit_until(system: NameSystem, deadline: float, visitor: int) -> None:
    for visit in itertools.count():
        if time.monotonic() > deadline:
            return

        port = system.balancer.web_port
        with closing(HTTPConnection(HOST, port, timeout=CALL_SECONDS_MAX)) as connection:
            for path in VISITED_PATHS:
                _request(connection, path)
            name = f"Zo%C3%AB-{visitor}-{visit}"
            _request(connection, "/names", form=f"name={name}")
            _request(connection, f"/?registered={name}")
            _request(connection, f"/api/names/{name}")


def _request(connection: HTTPConnection, path: str, form: str | None = None) -> None:
    if form:
        connection.request("POST", path, form.encode(), FORM_HEADERS)
    else:
        connection.request("GET", path, headers=BROWSER_HEADERS)

    response = connection.getresponse()
    response.read()
    if response.status >= 400:
        raise Failure(f"{path} has status {response.status}")
