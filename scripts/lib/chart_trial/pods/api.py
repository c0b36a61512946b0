"""A client of the Kubernetes API server, shared by the threads that run the pods."""

import threading
import time
from typing import Any

from kube.control_plane import ControlPlane
from launcher.client import Response
from launcher.processes import WAIT_SECONDS_MAX, WaitTimeout

RETRY_SECONDS = 0.5


class ApiClient:
    def __init__(self, control_plane: ControlPlane) -> None:
        self._client = control_plane.client()
        self._lock = threading.Lock()

    def call(self, method: str, path: str, body: object = None) -> Response:
        """Retries while the API server is unavailable, as a kubelet does."""
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while (response := self._send(method, path, body)).is_outage:
            if time.monotonic() > deadline:
                raise WaitTimeout(f"{method} {path}: {response}")
            time.sleep(RETRY_SECONDS)
        return response

    def get(self, path: str) -> Any:
        return self.call("GET", path).json()

    def _send(self, method: str, path: str, body: object) -> Response:
        with self._lock:
            return self._client.call(method, f"/api/v1/{path}", body)
