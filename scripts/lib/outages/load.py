"""A writer, a reader, a watch and a lease on every member, and the history of what they saw.

Requests go out at a fixed rate, whether or not earlier ones were answered, so that a measured
pause reflects the store and not the client's timeout.
"""

import http.client
import json
import socket
import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count

from launcher.client import CONNECTION_ERRORS
from launcher.history import History, Json, decode_key_value, revision_of, successful_message
from launcher.load import Workers
from launcher.node import Node
from launcher.processes import Failure

PERIOD_SECONDS = 0.1
PREFIX = "outage/"
# Large enough that a write needs more than one packet.
VALUE_BYTES = 3000
LARGE_VALUE_BYTES = 1_000_000
LARGE_PERIOD_SECONDS = 4
TTL_SECONDS = 5


@dataclass
class Observations:
    """What the clients of one member have seen. Times are those of `time.monotonic`."""

    writes: list[float] = field(default_factory=list)
    reads: list[float] = field(default_factory=list)
    last_event: float = 0
    has_watch_ended: bool = False
    has_lost_lease: bool = False


class Load(Workers):
    def __init__(self, nodes: list[Node]) -> None:
        super().__init__()
        self.observations = [Observations() for _ in nodes]
        self.history = History(PREFIX)
        self._nodes = nodes
        # Requests overlap, so each counts as a client of its own.
        self._client_ids = count()
        self._watch_sockets: list[socket.socket] = []

    def start(self, writes_large_values: bool, renews_via_all_members: bool) -> None:
        """Unless `renews_via_all_members`, each lease is renewed only where it was granted."""
        members = range(len(self._nodes))
        for member in members:
            self._start_watch(member)
            grant = {"lease_grant": {"lease": _lease_id(member), "ttl_s": TTL_SECONDS}}
            body = {"ID": _lease_id(member), "TTL": TTL_SECONDS}
            if not self._call_lease(member, grant, "lease/grant", body):
                raise Failure(f"{self._nodes[member].name} grants no lease")

        for member in members:
            self.repeat_at_rate(PERIOD_SECONDS, partial(self._write, member))
            self.repeat_at_rate(PERIOD_SECONDS, partial(self._read, member))
            for via_member in members if renews_via_all_members else [member]:
                self.repeat_at_rate(TTL_SECONDS / 3, partial(self._renew, member, via_member))
        if writes_large_values:
            self.repeat_at_rate(
                LARGE_PERIOD_SECONDS, partial(self._write, member=0, size=LARGE_VALUE_BYTES)
            )

    def stop(self) -> None:
        self.stopping.set()
        for connection in self._watch_sockets:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        super().stop()

    def read_all(self, member: int) -> bool:
        """Reads all keys, and returns whether that succeeded.

        The read shows the checkers which of the writes without a response were executed.
        """
        response = self.history.read_all(next(self._client_ids), self._nodes[member])
        return successful_message(response) is not None

    def _write(self, member: int, size: int = VALUE_BYTES) -> None:
        client = next(self._client_ids)
        node = self._nodes[member]
        # Large values are not read back, so that all reads stay small.
        is_read_back = size == VALUE_BYTES
        response = self.history.put(client, node, str(client), size, is_read_back=is_read_back)
        if successful_message(response):
            self.observations[member].writes.append(time.monotonic())

    def _read(self, member: int) -> None:
        if successful_message(self.history.read_last(next(self._client_ids), self._nodes[member])):
            self.observations[member].reads.append(time.monotonic())

    def _renew(self, member: int, via_member: int) -> None:
        request = {"lease_keep_alive": {"lease": _lease_id(member)}}
        if answer := self._call_lease(
            via_member, request, "lease/keepalive", {"ID": _lease_id(member)}
        ):
            self.observations[member].has_lost_lease |= int(answer.get("TTL", 0)) <= 0

    def _call_lease(self, member: int, request: Json, method: str, body: Json) -> Json | None:
        """Sends `body`, and records the call as `request`, which is in the checkers' format."""
        client = next(self._client_ids)
        response = self.history.call_and_record(
            client, self._nodes[member], request, method, body, _lease_reply
        )
        return successful_message(response)

    def _start_watch(self, member: int) -> None:
        node = self._nodes[member]
        started_ns = self.history.now()
        connection = http.client.HTTPConnection(node.host, node.client_port)
        # Like Kubernetes and etcdctl, asks the member to end the watch when it has no leader.
        headers = {"Grpc-Metadata-Hasleader": "true"}
        connection.request(
            "POST", "/v3/watch", json.dumps({"create_request": self.history.all_keys}), headers
        )
        self._watch_sockets.append(connection.sock)

        stream = connection.getresponse()
        created = json.loads(stream.readline()).get("result")
        if not created:
            raise Failure(f"{node.name} starts no watch")
        self.spawn(partial(self._record_watch, member, stream, started_ns, revision_of(created)))

    def _record_watch(
        self, member: int, stream: http.client.HTTPResponse, started_ns: int, revision: int
    ) -> None:
        responses = []
        with suppress(*CONNECTION_ERRORS):
            while (line := stream.readline()).endswith(b"\n"):
                answer = json.loads(line).get("result")
                if not answer:
                    break

                events = [
                    {"put": {"kv": decode_key_value(event["kv"])}}
                    for event in answer.get("events", [])
                ]
                if events:
                    self.observations[member].last_event = time.monotonic()
                    responses.append(
                        {
                            "at_ns": self.history.now(),
                            "revision": revision_of(answer),
                            "events": events,
                        }
                    )
        self.observations[member].has_watch_ended = True

        request = {"watch": {"watch": member, "keys": {"prefix": PREFIX}}}
        reply = {"watch": {"responses": responses, "end": {"broken": "the stream has ended"}}}
        self.history.record(
            next(self._client_ids),
            self._nodes[member],
            started_ns,
            request,
            {"ok": {"revision": revision, "reply": reply}},
        )


def _lease_id(member: int) -> int:
    """Starts at 1, because the ID 0 asks the server to choose one."""
    return member + 1


def _lease_reply(answer: Json) -> Json:
    return {"lease": {"ttl_s": max(0, int(answer.get("TTL", 0)))}}
