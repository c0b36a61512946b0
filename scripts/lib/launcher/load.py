"""The threads of a load. The calling script supplies only the requests that its clients make."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

# No lease with this TTL expires during a run.
LONG_TTL_SECONDS = 1_000_000


class Workers:
    """Threads that stop together.

    An exception ends its thread, and `check` raises it on the main thread.
    """

    def __init__(self) -> None:
        self.stopping = threading.Event()
        self.errors: list[Exception] = []
        self._threads: list[threading.Thread] = []

    def spawn(self, work: Callable[[], object]) -> threading.Thread:
        def run_and_record_error() -> None:
            try:
                work()
            except Exception as error:  # noqa: BLE001 - `check` raises it
                self.errors.append(error)

        thread = threading.Thread(target=run_and_record_error, daemon=True)
        thread.start()
        self._threads.append(thread)
        return thread

    def repeat(self, pause_seconds: float, step: Callable[[], object]) -> threading.Thread:
        """A closed loop: each pause begins when the previous step has ended."""

        def loop() -> None:
            while not self.stopping.wait(pause_seconds):
                step()

        return self.spawn(loop)

    def repeat_at_rate(self, period_seconds: float, step: Callable[[], object]) -> None:
        """An open loop: a step begins in each period, even if earlier ones still wait."""
        self.repeat(period_seconds, lambda: self.spawn(step))

    def check(self) -> None:
        if self.errors:
            raise self.errors[0]

    def stop(self) -> None:
        """Waits for the steps that are under way."""
        self.stopping.set()
        while self._threads:
            self._threads.pop().join()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Stops and checks the threads that the block starts."""
        self.stopping.clear()
        try:
            yield
        finally:
            self.stop()
        self.check()
