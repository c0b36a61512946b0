"""Clients that write and read all the time, and one without a password, which must never get an
answer.
"""

from collections.abc import Callable
from itertools import count

from launcher.client import to_base64
from launcher.history import History
from launcher.load import Workers
from launcher.processes import Failure

from .gateway import Gateway

# There are several, so that writes continue while one writer hangs in a call to a deleted pod.
WRITERS = 3
PERIOD_SECONDS = 0.4


class Load(Workers):
    def __init__(self, history: History) -> None:
        super().__init__()
        self._history = history
        # The IDs under which the history records the clients' requests. 0 is for the checks.
        self._clients = count(1)

    def add_writers(self, connect: Callable[[], Gateway]) -> None:
        for _ in range(WRITERS):
            self._add_writer(next(self._clients), connect())

    def add_anonymous_reader(self, gateway: Gateway) -> None:
        def read() -> None:
            request = {"key": to_base64(self._history.prefix), "serializable": True}
            if gateway.call("kv/range", request).is_ok:
                raise Failure(f"{gateway.host} has answered a client without a password")

        self.repeat(PERIOD_SECONDS, read)

    def _add_writer(self, client: int, gateway: Gateway) -> None:
        numbers = count()

        def write_and_read() -> None:
            self._history.put(client, gateway, f"{client}-{next(numbers)}")
            self._history.read_last(client, gateway)

        self.repeat(PERIOD_SECONDS, write_and_read)
