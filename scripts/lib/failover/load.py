"""Clients that write to both clusters, whatever their roles, and record responses in a ledger.

A `Site` is one cluster. The ledger tracks which keys, leases and roles a cluster must or must not
contain.
"""

import itertools
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from threading import Lock

from launcher.load import LONG_TTL_SECONDS, Workers
from launcher.processes import Failure

from .ledger import Ledger, Write
from .site import Site, put_request

PAUSE_SECONDS = 0.05


class Load(Workers):
    def __init__(self, sites: list[Site], ledger: Ledger, random: Random) -> None:
        super().__init__()
        self._ledger = ledger
        self._random = random
        # A site's lock is held during each request to it.
        self._request_locks = {site: Lock() for site in sites}

    def start(self) -> None:
        for number, site in enumerate(self._request_locks, start=1):
            # Each site has its own range, because the numbers are also the IDs of leases.
            numbers = itertools.count(number * 10**9)
            random = Random(self._random.random())
            self.repeat(PAUSE_SECONDS, partial(self._write_next_item, site, numbers, random))

    @contextmanager
    def paused(self, site: Site) -> Iterator[None]:
        """Waits until the pending request to a site is recorded, and sends no more until exit."""
        with self._request_locks[site]:
            yield

    def wait_for_pending_response(self, site: Site) -> float:
        """Waits until the ledger has all responses of a cluster that has stopped.

        Returns the current time. All later writes to that cluster begin after it.
        """
        with self.paused(site):
            return time.monotonic()

    def _write_next_item(self, site: Site, numbers: Iterator[int], random: Random) -> None:
        with self._request_locks[site]:
            self._write_random_item(site, next(numbers), random)

    def _write_random_item(self, site: Site, number: int, random: Random) -> None:
        name = f"{site.name}/{number}"
        requests: list[tuple[str, str, object]] = [
            (f"key {name}", "kv/put", put_request(name)),
            (f"lease {number}", "lease/grant", {"ID": number, "TTL": LONG_TTL_SECONDS}),
            (f"role {name}", "auth/role/add", {"name": name}),
        ]
        ((item, method, request),) = random.choices(requests, weights=[8, 1, 1])

        began = time.monotonic()
        response = random.choice(site.nodes).call(method, request)
        if response.is_ok:
            revision = int(response.json().get("header", {}).get("revision", 0))
            self._ledger.record_acknowledged(
                Write(item, site.name, revision, began, time.monotonic())
            )
        # A refusal, as by a standby, means that the request was certainly not executed.
        elif response.is_refusal:
            self._ledger.record_refused(item, site.name, began)
        # An outage (no response, status 429 or 5xx) leaves the outcome unknown.
        elif not response.is_outage:
            raise Failure(f"{site.name} answers {method} of {item} with {response}")
