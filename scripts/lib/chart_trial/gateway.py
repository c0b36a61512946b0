"""A client of the JSON gateway, at a service or a pod."""

import ssl
from dataclasses import replace

from launcher.client import Client, Response

PORT = 2379
CALL_SECONDS_MAX = 10


class Gateway:
    """Each call has a new connection, so that a service leads it to any pod that is ready."""

    def __init__(self, host: str, tls: ssl.SSLContext | None, password: str | None) -> None:
        """With a password, it logs in as root."""
        self.host = host
        self.name = host.partition(".")[0]
        self._tls = tls
        self._password = password
        self._token: str | None = None

    def log_in(self) -> Response | None:
        """Logs in if there is a password and no token. Returns the response only if that fails."""
        if self._password and not self._token:
            response = self._send(
                "POST", "/v3/auth/authenticate", {"name": "root", "password": self._password}
            )
            if not response.is_ok:
                return replace(response, is_failed_login=True)
            self._token = response.json()["token"]
        return None

    def call(self, method: str, request: object) -> Response:
        return self.log_in() or self._send("POST", f"/v3/{method}", request)

    def get(self, path: str) -> Response:
        return self.log_in() or self._send("GET", path, None)

    def _send(self, method: str, path: str, body: object) -> Response:
        client = Client(PORT, self._tls, CALL_SECONDS_MAX, self.host)
        response = client.call_once(method, path, body, self._token)
        if response.status == 401:
            self._token = None
        return response
