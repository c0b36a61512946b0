"""The requests of users: to the store, and to the web apps."""

import ssl
from base64 import b64decode
from http import HTTPStatus
from typing import Any
from urllib.parse import urlencode

from launcher.client import ALL_KEYS, Client, Response, to_base64
from launcher.node import CALL_SECONDS_MAX
from launcher.processes import Processes

from .ledger import Keys, StoredKey

NAMES_PER_PAGE = 100


def password_of(user: str) -> str:
    return f"password-of-{user}"


class Session:
    """A client of one port, for one thread. With a `user`, it logs in whenever it has to."""

    def __init__(
        self, port: int, tls: ssl.SSLContext | None = None, user: str | None = None
    ) -> None:
        self.port = port
        self.user = user
        self._client = Client(port, tls, CALL_SECONDS_MAX)
        self._token: str | None = None

    def call(self, method: str, path: str, body: object = None) -> Response:
        """Repeats a request only if its token was rejected, because it was not executed then."""
        if self._token or not self.user:
            response = self._send(method, path, body)
            if response.status != HTTPStatus.UNAUTHORIZED or not self.user:
                return response

        self._token = None
        credentials = {"name": self.user, "password": password_of(self.user)}
        login = self._send("POST", "/v3/auth/authenticate", credentials)
        if not login.is_ok:
            return Response(login.status, login.text, is_failed_login=True)
        self._token = login.json()["token"]
        return self._send(method, path, body)

    def put(self, key: str) -> Response:
        return self.call("POST", "/v3/kv/put", dict.fromkeys(["key", "value"], to_base64(key)))

    def register(self, name: str) -> Response:
        return self.call("POST", "/api/names", {"name": name})

    def call_after_outage(
        self, processes: Processes, method: str, path: str, body: object = None
    ) -> Response:
        """Waits for a definite response. Only for a request that is safe to repeat."""
        return processes.poll(
            f"port {self.port} answers {method} {path}",
            lambda: self.call(method, path, body),
            lambda response: not response.is_outage,
            explain=lambda response: f"; the last response was {response}",
        )

    def read_keys(self, processes: Processes, **options: object) -> tuple[int, Keys]:
        """Returns the current revision and all keys. `options` are fields of etcd's range."""
        page = self.call_after_outage(processes, "POST", "/v3/kv/range", ALL_KEYS | options).json()
        keys = {b64decode(kv["key"]).decode(): _stored_key(kv) for kv in page.get("kvs", [])}
        return int(page["header"]["revision"]), keys

    def list_names(self, processes: Processes) -> list[str]:
        names: list[str] = []
        query = {"limit": NAMES_PER_PAGE}
        while True:
            path = f"/api/names?{urlencode(query)}"
            page = self.call_after_outage(processes, "GET", path).json()
            names += [entry["name"] for entry in page["names"]]
            if not page["next"]:
                return names
            query["cursor"] = page["next"]

    def _send(self, method: str, path: str, body: object) -> Response:
        return self._client.call(method, path, body, self._token)


def _stored_key(kv: Any) -> StoredKey:
    return StoredKey(b64decode(kv.get("value", "")), int(kv["mod_revision"]), int(kv["version"]))
