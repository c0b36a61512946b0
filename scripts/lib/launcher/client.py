"""JSON over HTTP, for the gateway of the nodes and for the programs that run on them."""

import http.client
import json
import re
import ssl
from base64 import b64encode
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .processes import HOST, Failure

# The status of a `Response` after a connection error or a timeout.
NO_RESPONSE = 0
CONNECTION_ERRORS = (OSError, http.client.HTTPException)
# etcd's range of all keys: both ends are a zero byte, here in base64.
ALL_KEYS = {"key": "AA==", "range_end": "AA=="}


def to_base64(text: str) -> str:
    """A key or value as the gateway expects it."""
    return b64encode(text.encode()).decode()


@dataclass(frozen=True)
class Response:
    status: int
    text: str
    # The request itself was never sent: this is the response to the login before it.
    is_failed_login: bool = False

    @property
    def is_ok(self) -> bool:
        return 200 <= self.status < 300

    @property
    def is_outage(self) -> bool:
        """Whether the server was unreachable, overloaded or failing, as is expected in a fault.

        A write with such a response may or may not have been executed.
        """
        return self.status in (NO_RESPONSE, 429) or self.status >= 500

    @property
    def is_refusal(self) -> bool:
        """Whether the request was certainly not executed."""
        return self.is_failed_login or (not self.is_ok and "this cluster is a standby" in self.text)

    def __str__(self) -> str:
        message = re.search(r'"message": ?"((?:\\.|[^"\\])*)"', self.text)
        return f"{self.status} {message[1] if message else self.text}"

    def json(self) -> Any:
        """Parses the body. Raises `Failure` unless the request has succeeded."""
        if not self.is_ok:
            raise Failure(f"unexpected response: {self}")
        return json.loads(self.text)


def tls_context(ca: Path, cert: Path, key: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ca)
    context.load_cert_chain(cert, key)
    return context


class Client:
    """One connection, for one thread. It never repeats a request."""

    def __init__(
        self, port: int, tls: ssl.SSLContext | None, timeout_seconds: float | None, host: str = HOST
    ) -> None:
        self._connection = (
            http.client.HTTPSConnection(host, port, timeout=timeout_seconds, context=tls)
            if tls
            else http.client.HTTPConnection(host, port, timeout=timeout_seconds)
        )

    def call(
        self, method: str, path: str, body: object = None, token: str | None = None
    ) -> Response:
        try:
            self._send(method, path, body, token)
            response = self._connection.getresponse()
            return Response(response.status, response.read().decode(errors="replace"))
        except CONNECTION_ERRORS as error:
            self._connection.close()
            return Response(NO_RESPONSE, repr(error))

    def call_once(
        self, method: str, path: str, body: object = None, token: str | None = None
    ) -> Response:
        """Closes the connection afterwards, because the server may be another process next time."""
        response = self.call(method, path, body, token)
        self._connection.close()
        return response

    def metric(self, name: str, label: str = "") -> float:
        """The sum of the series that have `label` in their labels.

        Returns NaN if there is no such series, so that a test against a threshold fails.
        """
        lines = self.call_once("GET", "/metrics").text.splitlines()
        values = [
            float(line.split()[-1])
            for line in lines
            if line.startswith((f"{name} ", f"{name}{{")) and label in line
        ]
        return sum(values) if values else float("nan")

    def close(self) -> None:
        self._connection.close()

    def stream(self, path: str, body: object = None, token: str | None = None) -> Iterator[Any]:
        """Yields each line of a streamed response as JSON, until the stream ends or fails."""
        method = "GET" if body is None else "POST"
        try:
            self._send(method, path, body, token)
            response = self._connection.getresponse()
            if response.status != 200:
                error_response = Response(response.status, response.read().decode(errors="replace"))
                if error_response.is_outage:
                    return
                raise Failure(f"{method} {path}: {error_response}")
            while (line := response.readline()).endswith(b"\n"):
                yield json.loads(line)
        except CONNECTION_ERRORS:
            return
        finally:
            self._connection.close()

    def _send(self, method: str, path: str, body: object, token: str | None) -> None:
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Content-Type": content_type}
        if token:
            headers["Authorization"] = f"Bearer {token}"

        self._connection.request(
            method, path, None if body is None else json.dumps(body).encode(), headers
        )
