"""Keeps two keys with a TTL alive, one with `?ttl=` and one with `put --ttl`.

The log entries for such writes depend on the releases that the members run. A refresh may fail
during a restart, but must never be rejected.
"""

import subprocess
from http import HTTPStatus

from failover.commands import COMMAND_SECONDS_MAX
from launcher.client import to_base64
from launcher.verdict import Violation

from .system import LEASED_PREFIX, LOAD_USER, System

REST_KEY = f"{LEASED_PREFIX}rest"
COMMAND_KEY = f"{LEASED_PREFIX}command"
# Longer than any pause of the writes, so that a key can only disappear through a fault.
TTL = "5m"
# The exit codes for no quorum, a timeout and an unknown outcome.
OUTAGE_EXIT_CODES = {5, 6, 7}
# These count as an outage for other requests, but a limit on leases or space answers with them.
REJECTION_STATUSES = {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.INSUFFICIENT_STORAGE}
STANDBY_ERROR = "this cluster is a standby"


class Refreshes:
    def __init__(self, system: System) -> None:
        # The number of acknowledged refreshes of each key.
        self.counts = {REST_KEY: 0, COMMAND_KEY: 0}
        self._system = system
        self._session = system.session(system.store_port, LOAD_USER)

    def refresh_over_rest(self) -> None:
        response = self._session.call("PUT", f"/v1/kv/{REST_KEY}?ttl={TTL}", "alive")
        is_outage = response.is_outage and response.status not in REJECTION_STATUSES
        if response.is_ok:
            self.counts[REST_KEY] += 1
        elif not is_outage and not response.is_refusal:
            raise Violation(f"a refresh with ?ttl= was rejected: {response}")

    def refresh_with_command(self) -> None:
        commands = self._system.commands
        words = ["put", COMMAND_KEY, "alive", f"--ttl={TTL}", *self._system.login_flags(LOAD_USER)]
        result = subprocess.run(
            [str(commands.program), *words],
            env=commands.environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )

        if result.returncode == 0:
            self.counts[COMMAND_KEY] += 1
        elif result.returncode not in OUTAGE_EXIT_CODES and STANDBY_ERROR not in result.stderr:
            raise Violation(f"a refresh with put --ttl was rejected: {result.stderr.strip()}")

    def check_keys(self) -> None:
        """A key that has disappeared in between has begun again with version 1."""
        session = self._system.session(self._system.store_port, LOAD_USER)
        for key, count in self.counts.copy().items():
            response = session.call_after_outage(
                self._system.processes, "POST", "/v3/kv/range", {"key": to_base64(key)}
            )
            (found,) = response.json().get("kvs") or [{}]
            if "lease" not in found or int(found["version"]) < count:
                raise Violation(f"after {count} refreshes, {key} is {found or 'missing'}")
