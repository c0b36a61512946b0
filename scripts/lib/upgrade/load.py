"""Clients that use the system through its balancer while its programs are replaced."""

import itertools
import json
import operator
from base64 import b64decode
from functools import partial

from launcher.client import Response
from launcher.load import Workers
from launcher.processes import Failure
from launcher.verdict import Violation

from .clients import Session
from .ledger import KEY_PREFIX, Event, Ledger
from .refreshes import Refreshes
from .system import LEASED_PREFIX, LOAD_USER, System

KEY_PAUSE_SECONDS = 0.1
OTHER_PAUSE_SECONDS = 0.5
WRITES_PER_WAIT = 3
FORBIDDEN_KEY = "forbidden"


class Load(Workers):
    def __init__(self, system: System) -> None:
        super().__init__()
        self.ledger = Ledger()
        self.refreshes = Refreshes(system)
        # The responses of requests that an outage or a fence has kept from succeeding.
        self.failures: list[Response] = []
        self._system = system
        self._numbers = itertools.count(1)
        system.processes.checks.append(self.check)

    def start(self) -> None:
        system = self._system
        store_session = partial(system.session, system.store_port, LOAD_USER)

        self.repeat(KEY_PAUSE_SECONDS, partial(self._put_key, store_session()))
        self.repeat(OTHER_PAUSE_SECONDS, partial(self._put_leased_key, store_session()))
        self.repeat(KEY_PAUSE_SECONDS, self.refreshes.refresh_over_rest)
        self.repeat(OTHER_PAUSE_SECONDS, self.refreshes.refresh_with_command)
        self.repeat(OTHER_PAUSE_SECONDS, partial(self._put_forbidden_key, store_session()))
        self.repeat(OTHER_PAUSE_SECONDS, partial(self._register, system.session(system.web_port)))

    def wait_for_writes(self) -> None:
        """Waits until some more keys, names and refreshes of each kind have been acknowledged."""
        targets = [count + WRITES_PER_WAIT for count in self._acknowledged_counts()]
        self._system.processes.poll(
            "the system accepts keys, names and refreshes",
            lambda: all(map(operator.ge, self._acknowledged_counts(), targets)),
            explain=lambda _: "".join(f"\n  {response}" for response in self.failures[-5:]),
        )

    def _acknowledged_counts(self) -> list[int]:
        return [len(self.ledger.keys), len(self.ledger.names), *self.refreshes.counts.values()]

    def _put_key(self, session: Session) -> None:
        key = f"{KEY_PREFIX}{next(self._numbers)}"
        response = session.put(key)
        if self._has_succeeded(key, response):
            self.ledger.keys[key] = int(response.json()["header"]["revision"])

    def _put_leased_key(self, session: Session) -> None:
        """Replaces some leases and lets others expire, because both depend on the log's format."""
        number = next(self._numbers)
        key = f"{LEASED_PREFIX}{number if number % 2 else 'refreshed'}"
        self._has_succeeded(key, session.call("PUT", f"/v1/kv/{key}?ttl=3s", "leased"))

    def _put_forbidden_key(self, session: Session) -> None:
        if session.put(FORBIDDEN_KEY).is_ok:
            raise Violation(f"the user {LOAD_USER} has written a key without permission")

    def _register(self, session: Session) -> None:
        name = f"guest {next(self._numbers)}"
        if self._has_succeeded(name, session.register(name)):
            self.ledger.names.append(name)

    def _has_succeeded(self, item: str, response: Response) -> bool:
        if response.is_ok:
            return True
        if not response.is_outage and not response.is_refusal:
            raise Failure(f"the write of {item} got the response {response}")
        self.failures.append(response)
        return False


class Watch:
    """One run of `quorate watch`, which must resume by itself after every restart of a server."""

    def __init__(self, system: System) -> None:
        flags = ["--prefix", "--rev=1", "--write-out=json", *system.login_flags(LOAD_USER)]
        self.process = system.processes.add("watch")
        self.process.command = [str(system.commands.program), "watch", KEY_PREFIX, *flags]
        self.process.env = system.commands.environment
        self.process.start()

    def events(self) -> list[Event]:
        # The log also has messages about interruptions, and its last line can be incomplete.
        lines = self.process.log.read_text().split("\n")[:-1]
        responses = [json.loads(line) for line in lines if line.startswith("{")]
        return [
            (b64decode(event["kv"]["key"]).decode(), event["kv"]["mod_revision"])
            for response in responses
            for event in response.get("Events") or []
        ]
