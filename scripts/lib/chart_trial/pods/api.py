"""The API server, for the threads of the pods."""

import threading
import time
from typing import Any

from kube.control_plane import ControlPlane
from launcher.client import Response
from launcher.processes import WAIT_SECONDS_MAX, WaitTimeout

REPEAT_SECONDS = 0.5


class Api:
    def __init__(self, plane: ControlPlane) -> None:
        self._client = plane.client()
        self._lock = threading.Lock()

    def call(self, method: str, path: str, body: object = None) -> Response:
        """Repeats a call that the server has not taken, as a kubelet does."""
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while (response := self._send(method, path, body)).is_outage:
            if time.monotonic() > deadline:
                raise WaitTimeout(f"{method} {path}: {response}")
            time.sleep(REPEAT_SECONDS)
        return response

    def get(self, path: str) -> Any:
        return self.call("GET", path).json()

    def _send(self, method: str, path: str, body: object) -> Response:
        with self._lock:
            return self._client.call(method, f"/api/v1/{path}", body)
