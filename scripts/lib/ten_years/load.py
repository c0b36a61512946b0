"""Clients whose live data stays the same size. They use the first balancer."""

import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random

from launcher.client import NO_RESPONSE, Response, to_base64
from launcher.load import Workers
from launcher.verdict import Violation
from upgrade.clients import Session
from upgrade.ledger import KEY_PREFIX
from upgrade.system import LEASED_PREFIX, LOAD_USER

from .system import System

KEY_COUNT = 50
VALUE_BYTES = 10_000
ROUNDS_PER_NAME = 5
BACKGROUND_PAUSE_SECONDS = 0.1
OUTAGE_SECONDS_MAX = 60


class Load:
    def __init__(self, system: System, random: Random) -> None:
        self.request_count = 0
        # Requests that were repeated because their outcome was unknown.
        self.repeated_count = 0
        self._system = system
        self._random = Random(random.getrandbits(64))
        self._rounds = itertools.count(1)
        self._names: list[str] = []
        self._are_faults_running = False
        self._workers = Workers()
        system.processes.checks.append(self._workers.check)

    def run_rounds(self, count: int) -> None:
        """No request may fail, even once."""
        sessions = self._connect()
        for _ in range(count):
            self._run_round(*sessions)

    @contextmanager
    def running_during_faults(self) -> Iterator[None]:
        """A request may have an unknown outcome in a fault, and must then succeed if repeated."""
        self._are_faults_running = True
        with self._workers.running():
            step = partial(self._run_round, *self._connect())
            self._workers.repeat(BACKGROUND_PAUSE_SECONDS, step)
            yield
        self._are_faults_running = False

    def check_and_remove_names(self) -> None:
        listed = self._system.form_session().list_names(self._system.processes)
        if sorted(listed) != sorted(self._names):
            raise Violation(f"the form has confirmed {self._names}, and lists {listed}")

        self._system.run("names", "remove", "--match=guest *", "--yes")
        self._names.clear()

    def _connect(self) -> tuple[Session, Session]:
        return self._system.store_session(LOAD_USER), self._system.form_session()

    def _run_round(self, store: Session, form: Session) -> None:
        number = next(self._rounds)
        key = to_base64(f"{KEY_PREFIX}{number % KEY_COUNT}")
        value = to_base64(self._random.randbytes(VALUE_BYTES // 2).hex())

        put = {"key": key, "value": value}
        self._request("a put", lambda: store.call("POST", "/v3/kv/put", put))
        read = self._request("a read", lambda: store.call("POST", "/v3/kv/range", {"key": key}))
        if [kv["value"] for kv in read.json().get("kvs", [])] != [value]:
            raise Violation("a read has not returned the value that was just written")

        # These keys are never used again. Every other one is left to expire.
        path = f"/v1/kv/{LEASED_PREFIX}{number}"
        self._request("a put with a TTL", lambda: store.call("PUT", f"{path}?ttl=2s", "session"))
        deletion = {"key": to_base64(f"{LEASED_PREFIX}{number - number % 2}")}
        self._request("a deletion", lambda: store.call("POST", "/v3/kv/deleterange", deletion))

        if number % ROUNDS_PER_NAME == 0:
            self._register(form, f"guest {number}")

    def _register(self, form: Session, name: str) -> None:
        attempts = itertools.count()

        def register() -> Response:
            is_repetition = next(attempts) > 0
            response = form.register(name)
            # The name is taken if the attempt with the unknown outcome has registered it.
            return Response(200, "") if is_repetition and response.status == 409 else response

        self._request("a registration", register)
        self._names.append(name)

    def _request(self, description: str, send: Callable[[], Response]) -> Response:
        self.request_count += 1
        response = send()
        if _has_unknown_outcome(response) and self._are_faults_running:
            self.repeated_count += 1
            deadline = time.monotonic() + OUTAGE_SECONDS_MAX
            while _has_unknown_outcome(response) and time.monotonic() < deadline:
                time.sleep(BACKGROUND_PAUSE_SECONDS)
                response = send()

        if not response.is_ok:
            raise Violation(f"{description} has failed: {response}")
        return response


def _has_unknown_outcome(response: Response) -> bool:
    """Unlike `is_outage`, this excludes 429, with which a full store rejects writes."""
    return response.status == NO_RESPONSE or response.status >= 500
