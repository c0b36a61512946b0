"""A client of etcd's JSON gateway, which connects to a Kubernetes service or to a pod."""

import ssl
from dataclasses import replace

from launcher.client import Client, Response

PORT = 2379
CALL_SECONDS_MAX = 10


class GatewayClient:
    """Opens a new connection for each call, so that a service can route it to any ready pod."""

    def __init__(self, host: str, tls: ssl.SSLContext | None, password: str | None) -> None:
        """With a password, the client logs in as root."""
        self.host = host
        self.name = host.partition(".")[0]
        self._tls = tls
        self._password = password
        self._token: str | None = None

    def _log_in_if_needed(self) -> Response | None:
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
        failed_login = self._log_in_if_needed()
        return failed_login or self._send("POST", f"/v3/{method}", request)

    def get(self, path: str) -> Response:
        failed_login = self._log_in_if_needed()
        return failed_login or self._send("GET", path, body=None)

    def _send(self, method: str, path: str, body: object) -> Response:
        client = Client(PORT, self._tls, CALL_SECONDS_MAX, self.host)
        response = client.call_once(method, path, body, self._token)
        # The token is not valid any more, so the next call logs in again.
        if response.status == 401:
            self._token = None
        return response
