"""Clients that write to both clusters, whatever their roles, and note every response in a ledger."""

import itertools
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from threading import Event, Lock

from launcher.processes import Failure

from .ledger import Ledger, Write
from .site import Site, is_refusal, put_request

PAUSE_SECONDS = 0.05
# No lease expires during a run.
TTL_SECONDS = 1_000_000


class Load:
    def __init__(self, sites: list[Site], ledger: Ledger, random: Random) -> None:
        self._ledger = ledger
        self._random = random
        self._stop = Event()
        # Each is held during a request.
        self._locks = {site: Lock() for site in sites}
        self._clients: list[Future[None]] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(len(self._locks)) as threads:
            try:
                self._clients = [
                    threads.submit(self._repeat, site, number * 10**9, Random(self._random.random()))
                    for number, site in enumerate(self._locks, start=1)
                ]
                yield
            finally:
                self._stop.set()
        self.check()

    def check(self) -> None:
        """Raises what has ended a client."""
        for client in filter(Future.done, self._clients):
            client.result()

    @contextmanager
    def holding(self, site: Site) -> Iterator[None]:
        """Sends nothing to a cluster meanwhile, and has all its responses in the ledger."""
        with self._locks[site]:
            yield

    def drain(self, site: Site) -> float:
        """Waits until the ledger has all responses of a cluster that has stopped. Later writes begin after the time that it returns."""
        with self.holding(site):
            return time.monotonic()

    def _repeat(self, site: Site, first_number: int, random: Random) -> None:
        numbers = itertools.count(first_number)
        while not self._stop.wait(PAUSE_SECONDS):
            with self._locks[site]:
                self._write(site, next(numbers), random)

    def _write(self, site: Site, number: int, random: Random) -> None:
        name = f"{site.name}/{number}"
        requests: list[tuple[str, str, object]] = [
            (f"key {name}", "kv/put", put_request(name)),
            (f"lease {number}", "lease/grant", {"ID": number, "TTL": TTL_SECONDS}),
            (f"role {name}", "auth/role/add", {"name": name}),
        ]
        ((item, method, request),) = random.choices(requests, weights=[8, 1, 1])
        began = time.monotonic()
        response = random.choice(site.nodes).call(method, request)
        if response.is_ok:
            revision = int(response.json().get("header", {}).get("revision", 0))
            self._ledger.acknowledge(Write(item, site.name, revision, began, time.monotonic()))
        elif is_refusal(response):
            self._ledger.refuse(item, site.name, began)
        elif not response.is_outage:
            raise Failure(f"{site.name} answers {method} of {item} with {response}")
