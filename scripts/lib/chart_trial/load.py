"""Clients that write and read continuously, and one without a password, whose reads must never
succeed.
"""

from collections.abc import Callable
from itertools import count

from launcher.client import to_base64
from launcher.history import History
from launcher.load import Workers
from launcher.processes import Failure

from .gateway import GatewayClient

# There are several, so that writes continue while one writer hangs in a call to a deleted pod.
WRITER_COUNT = 3
PERIOD_SECONDS = 0.4
# The client ID under which the history records the requests of the scenario and its checks.
SCENARIO_CLIENT_ID = 0


class Load(Workers):
    def __init__(self, history: History) -> None:
        super().__init__()
        self._history = history
        # The IDs under which the history records the clients' requests.
        self._client_ids = count(SCENARIO_CLIENT_ID + 1)

    def add_writers(self, new_gateway_client: Callable[[], GatewayClient]) -> None:
        for _ in range(WRITER_COUNT):
            self._add_writer(next(self._client_ids), new_gateway_client())

    def add_anonymous_reader(self, gateway: GatewayClient) -> None:
        def read() -> None:
            request = {"key": to_base64(self._history.prefix), "serializable": True}
            if gateway.call("kv/range", request).is_ok:
                raise Failure(f"{gateway.host} has answered a client without a password")

        self.repeat(PERIOD_SECONDS, read)

    def _add_writer(self, client_id: int, gateway: GatewayClient) -> None:
        key_numbers = count()

        def write_and_read() -> None:
            self._history.put(client_id, gateway, f"{client_id}-{next(key_numbers)}")
            self._history.read_last(client_id, gateway)

        self.repeat(PERIOD_SECONDS, write_and_read)
