"""A writer, a reader, a watch and a lease on every member, and the history of what they saw.

Requests go out at a fixed rate, whether or not earlier ones were answered, so that a pause is the store's and not the client's timeout.
"""

import http.client
import json
import socket
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

from launcher.client import BROKEN
from launcher.node import Node
from launcher.processes import Failure

PERIOD_SECONDS = 0.1
PREFIX = "outage/"
# More than one packet.
VALUE_BYTES = 3000
LARGE_VALUE_BYTES = 1_000_000
LARGE_PERIOD_SECONDS = 4
TTL_SECONDS = 5

Json = dict[str, Any]


@dataclass
class Seen:
    """What the clients of one member have seen. Times are those of `time.monotonic`."""

    writes: list[float] = field(default_factory=list)
    reads: list[float] = field(default_factory=list)
    last_event: float = 0
    has_watch_ended: bool = False
    has_lost_lease: bool = False


class Load:
    def __init__(self, nodes: list[Node]) -> None:
        self.seen = [Seen() for _ in nodes]
        # In the format of crates/checkers.
        self.history: list[Json] = []
        self._nodes = nodes
        self._began = time.monotonic_ns()
        self._clients = count()
        self._last_key = f"{PREFIX}none"
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []
        self._sockets: list[socket.socket] = []

    def start(self, writes_large_values: bool, renews_anywhere: bool) -> None:
        """With `renews_anywhere`, each lease is renewed through all members, and not only its own."""
        members = range(len(self._nodes))
        for member in members:
            self._start_watch(member)
            grant = {"lease_grant": {"lease": member + 1, "ttl_s": TTL_SECONDS}}
            if not self._ask(member, grant, "lease/grant", {"ID": member + 1, "TTL": TTL_SECONDS}, _lease):
                raise Failure(f"{self._nodes[member].name} grants no lease")
        for member in members:
            self._repeat(PERIOD_SECONDS, self._write, member)
            self._repeat(PERIOD_SECONDS, self._read, member)
            for through in members if renews_anywhere else [member]:
                self._repeat(TTL_SECONDS / 3, partial(self._renew, member), through)
        if writes_large_values:
            self._repeat(LARGE_PERIOD_SECONDS, lambda member: self._write(member, LARGE_VALUE_BYTES), 0)

    def stop(self) -> None:
        self._stop.set()
        for connection in self._sockets:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        while self._threads:
            self._threads.pop().join()

    def read_all(self, member: int) -> bool:
        """Shows the checkers what the writes without a response have done."""
        return self._ask(member, {"read": {"keys": {"prefix": PREFIX}}}, "kv/range", _ALL_KEYS, _read) is not None

    def _spawn(self, work: Callable[..., object], *arguments: object) -> None:
        thread = threading.Thread(target=work, args=arguments, daemon=True)
        thread.start()
        self._threads.append(thread)

    def _repeat(self, seconds: float, request: Callable[[int], object], member: int) -> None:
        def repeat() -> None:
            while not self._stop.wait(seconds):
                self._spawn(request, member)

        self._spawn(repeat)

    def _write(self, member: int, size: int = VALUE_BYTES) -> None:
        key = f"{PREFIX}{next(self._clients)}"
        value = key.ljust(size, ".")
        if self._ask(member, {"put": {"key": key, "value": value}}, "kv/put", {"key": _b64(key), "value": _b64(value)}, lambda _: "put"):
            self.seen[member].writes.append(time.monotonic())
            if size == VALUE_BYTES:
                self._last_key = key

    def _read(self, member: int) -> None:
        key = self._last_key
        if self._ask(member, {"read": {"keys": {"key": key}}}, "kv/range", {"key": _b64(key)}, _read):
            self.seen[member].reads.append(time.monotonic())

    def _renew(self, member: int, through: int) -> None:
        request = {"lease_keep_alive": {"lease": member + 1}}
        if answer := self._ask(through, request, "lease/keepalive", {"ID": member + 1}, _lease):
            self.seen[member].has_lost_lease |= int(answer.get("TTL", 0)) <= 0

    def _ask(self, member: int, request: Json, method: str, body: Json, reply: Callable[[Json], object]) -> Json | None:
        started = self._now()
        response = self._nodes[member].call(method, body)
        # A stream has one message in each line, which may be an error.
        answer = json.loads(response.text.partition("\n")[0]) if response.is_ok and response.text else {}
        answer = answer.get("result", answer)
        if "header" not in answer:
            self._record(member, started, request, {"unknown": str(response)})
            return None
        self._record(member, started, request, {"ok": {"revision": _revision(answer), "reply": reply(answer)}})
        return dict(answer)

    def _start_watch(self, member: int) -> None:
        node, started = self._nodes[member], self._now()
        connection = http.client.HTTPConnection(node.host, node.client_port)
        # As Kubernetes and etcdctl do.
        headers = {"Grpc-Metadata-Hasleader": "true"}
        connection.request("POST", "/v3/watch", json.dumps({"create_request": _ALL_KEYS}), headers)
        self._sockets.append(connection.sock)
        stream = connection.getresponse()
        created = json.loads(stream.readline()).get("result")
        if not created:
            raise Failure(f"{node.name} starts no watch")
        self._spawn(self._follow, member, stream, started, _revision(created))

    def _follow(self, member: int, stream: http.client.HTTPResponse, started: int, revision: int) -> None:
        responses = []
        with suppress(*BROKEN):
            while (line := stream.readline()).endswith(b"\n") and (answer := json.loads(line).get("result")):
                events = [{"put": {"kv": _key_value(event["kv"])}} for event in answer.get("events", [])]
                if events:
                    self.seen[member].last_event = time.monotonic()
                    responses.append({"at_ns": self._now(), "revision": _revision(answer), "events": events})
        self.seen[member].has_watch_ended = True
        request = {"watch": {"watch": member, "keys": {"prefix": PREFIX}}}
        reply = {"watch": {"responses": responses, "end": {"broken": "the stream has ended"}}}
        self._record(member, started, request, {"ok": {"revision": revision, "reply": reply}})

    def _record(self, member: int, started: int, request: Json, outcome: Json) -> None:
        record = {"client": next(self._clients), "endpoint": self._nodes[member].name, "start_ns": started, "end_ns": self._now()}
        self.history.append(record | {"request": request, "outcome": outcome})

    def _now(self) -> int:
        return time.monotonic_ns() - self._began


def _b64(text: str) -> str:
    return b64encode(text.encode()).decode()


_ALL_KEYS = {"key": _b64(PREFIX), "range_end": _b64(PREFIX[:-1] + "0")}


def _revision(answer: Json) -> int:
    return int(answer["header"].get("revision", 0))


def _key_value(found: Json) -> Json:
    texts: Json = {name: b64decode(found[name]).decode() for name in ["key", "value"]}
    return texts | {name: int(found[name]) for name in ["create_revision", "mod_revision", "version"]}


def _read(answer: Json) -> Json:
    return {"read": [_key_value(found) for found in answer.get("kvs", [])]}


def _lease(answer: Json) -> Json:
    return {"lease": {"ttl_s": max(0, int(answer.get("TTL", 0)))}}
