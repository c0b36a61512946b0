"""Clients that write and read all the time, and one without a password, which must never get an answer."""

import threading
from collections.abc import Callable
from itertools import count

from launcher.processes import Failure

from .gateway import Gateway, encoded
from .history import History

# A call to a pod that is gone may hang, and the others go on meanwhile.
WRITERS = 3
PERIOD_SECONDS = 0.4


class Load:
    def __init__(self, history: History) -> None:
        self._history = history
        # The final checks are client 0.
        self._clients = count(1)
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []
        self._errors: list[Exception] = []

    def add_writers(self, connect: Callable[[], Gateway]) -> None:
        for _ in range(WRITERS):
            self._add_writer(next(self._clients), connect())

    def add_stranger(self, gateway: Gateway) -> None:
        def read() -> None:
            if gateway.call("kv/range", {"key": encoded(self._history.prefix), "serializable": True}).is_ok:
                raise Failure(f"{gateway.host} has answered a client without a password")

        self._repeat(read)

    def check(self) -> None:
        """Raises what has ended a client."""
        if self._errors:
            raise self._errors.pop()

    def stop(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _add_writer(self, client: int, gateway: Gateway) -> None:
        numbers = count()

        def write_and_read() -> None:
            self._history.put(client, gateway, f"{client}-{next(numbers)}")
            self._history.read_last(client, gateway)

        self._repeat(write_and_read)

    def _repeat(self, step: Callable[[], None]) -> None:
        def repeat() -> None:
            try:
                while not self._stop.wait(PERIOD_SECONDS):
                    step()
            except Exception as error:  # noqa: BLE001 - `check` raises it
                self._errors.append(error)

        self._threads.append(threading.Thread(target=repeat, daemon=True))
        self._threads[-1].start()
