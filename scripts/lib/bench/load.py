"""Runs `quorate bench`."""

import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from launcher.processes import Failure

# The last row of the load's report, such as `ops_per_s` and `p99_ms`, and the number of `errors`.
LoadResult = dict[str, Any]


class Load:
    """A running `quorate bench` process."""

    def __init__(self, command: list[str]) -> None:
        self._command = [*command, "-w", "json"]
        self.child = subprocess.Popen(
            self._command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        )

    def has_ended(self) -> bool:
        return self.child.poll() is not None

    def interrupt(self) -> None:
        """Ends the load early. It still reports a result."""
        self.child.send_signal(signal.SIGINT)

    def skip_phase(self) -> None:
        """Waits until the current phase of `bench kube` ends, and discards its line of results."""
        assert self.child.stdout
        self.child.stdout.readline()

    def result(self) -> LoadResult:
        """Waits until the load ends, and returns its result."""
        assert self.child.stdout
        output = self.child.stdout.read()
        if self.child.wait() != 0:
            raise Failure(f"{' '.join(self._command)} failed")
        report = json.loads(output)
        return {**report["rows"][-1], "errors": sum(report["errors"].values())}


@contextmanager
def in_background(command: list[str]) -> Iterator[Load]:
    load = Load(command)
    with load.child:
        try:
            yield load
        finally:
            load.child.kill()


def run_load(command: list[str]) -> LoadResult:
    with in_background(command) as load:
        return load.result()
