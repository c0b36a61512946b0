"""Applications that behave well, and notice if an operator's command harms them.

They use the JSON gateway from the same address, and as the same user, as any faulty client:

- One holds a lock all the time, and takes a second one repeatedly to check its fencing tokens.
- Two keep sessions, which they renew after a third and after half of the TTL.
- One has keys with a TTL, of which it refreshes one.
- One watches a key, and checks that it misses no version.
- One has deleted a key by mistake, and needs to undo that later.

Only renewals and the watch run in the background. Writes happen in `work`, so that a drill decides
when revisions are issued.
"""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from threading import Event, Thread
from typing import Any

from .client import Response, to_base64
from .node import Node
from .processes import Failure, Processes

PREFIX = "innocent/"
USER = "app"
PASSWORD = "shared"
# The TTL of each session in seconds, and the part of it after which the session is renewed. Both
# are idle for longer than the 30 s that `lease prune` demands at least.
LOCK_SCHEDULE = (600, 1 / 3)
KEYLESS_SCHEDULE = (100, 1 / 2)
RETRY_SECONDS = 0.3
WAIT_SECONDS_MAX = 90
# Advice that destroys the history must have a sentence that says what this means for an undo.
UNDO_WARNING = re.compile(
    r"\b(cannot|no longer|no (earlier )?change)\b[^.]*\bundo"
    r"|\bundos?\b[^.]*\b(fails?|cannot|no longer|impossible)\b",
    re.IGNORECASE,
)

Nodes = Callable[[], list[Node]]


class Gateway:
    """Calls the first node that can answer, as a client with several endpoints does."""

    def __init__(self, nodes: Nodes, logs_in: bool) -> None:
        self.nodes = nodes
        self._logs_in = logs_in

    def token(self, node: Node) -> str | None:
        if not self._logs_in:
            return None
        response = node.call("auth/authenticate", {"name": USER, "password": PASSWORD})
        return str(response.json()["token"]) if response.is_ok else None

    def try_call(self, method: str, path: str, body: object = None) -> Response | None:
        """Returns `None` if no node serves now."""
        for node in self.nodes():
            token = self.token(node)
            if self._logs_in and not token:
                continue
            response = node.client().call_once(method, path, body, token)
            if not response.is_outage and not response.is_refusal:
                return response
        return None


@dataclass
class Session:
    lease: str
    ttl_seconds: int
    renewal_seconds: float
    renewed_at: float


class Watch:
    """Follows one key. It resumes after the last revision that it has seen, on any node."""

    def __init__(self, gateway: Gateway, key: str, revision: int) -> None:
        self.revision = revision
        self.gaps: list[str] = []
        self._gateway = gateway
        self._key = to_base64(key)
        self._version = 1

    def run(self, stop: Event) -> None:
        while not stop.wait(RETRY_SECONDS):
            for node in self._gateway.nodes():
                if not stop.is_set():
                    self._follow(node)

    def _follow(self, node: Node) -> None:
        request = {"create_request": {"key": self._key, "start_revision": self.revision + 1}}
        # The timeout also ends a stream from a node that hangs, or that is cut off.
        client = node.client()
        try:
            for message in client.stream("/v3/watch", request, self._gateway.token(node)):
                result = message.get("result", {})
                if int(result.get("compact_revision", 0)):
                    self._read_again()
                if result.get("canceled") or not result:
                    return
                for event in result.get("events", []):
                    self._receive(event["kv"])
        except Failure:
            # This node refuses clients, for example because it is a standby.
            return

    def _receive(self, kv: dict[str, str]) -> None:
        version = int(kv["version"])
        if version != self._version + 1:
            self.gaps.append(f"the watch has received version {version} after {self._version}")
        self._version, self.revision = version, int(kv["mod_revision"])

    def _read_again(self) -> None:
        """`compacted` does no harm: it tells the client to start again from the current state."""
        response = self._gateway.try_call("POST", "/v3/kv/range", {"key": self._key})
        if response and response.is_ok and (kvs := response.json().get("kvs")):
            self._version = int(kvs[0]["version"])
            self.revision = int(response.json()["header"]["revision"])


class Applications:
    """Only for the main thread. `nodes` returns the endpoints that the applications use now."""

    def __init__(self, processes: Processes, nodes: Nodes, logs_in: bool = False) -> None:
        self.gateway = Gateway(nodes, logs_in)
        self._processes = processes
        self._harms: list[str] = []
        self._last_token = 0

        self._lock_session = self._open_session(*LOCK_SCHEDULE)
        self.keyless_session = self._open_session(*KEYLESS_SCHEDULE)
        self._lock_key = self._lock("leader")
        self._put_with_ttl("cached")
        self._deletion = self._delete_by_mistake()
        self._written_revision = self._put("watched")
        self._watch = Watch(self.gateway, f"{PREFIX}watched", self._written_revision)

        self._stop = Event()
        processes.cleanups.append(self.stop)
        for run in (self._renew_sessions, self._watch.run):
            Thread(target=run, args=(self._stop,), daemon=True).start()
        self.work()

    def stop(self) -> None:
        self._stop.set()

    def work(self) -> None:
        """Does one round of writes, and waits until the watch has seen it."""
        self._take_turn()
        self._put_with_ttl("refreshed")

        seen_revision = self._watch.revision
        revision = self._put("watched")
        if revision <= self._written_revision:
            self._harms.append(f"a watch at revision {seen_revision} misses revision {revision}")
        self._written_revision = revision
        self._processes.wait_until(
            f"the watch has received revision {revision}",
            lambda: self._watch.revision >= revision,
            seconds_max=WAIT_SECONDS_MAX,
        )

    def check(self, may_lose_history: bool) -> None:
        """Fails if an application has been harmed."""
        harms = self._find_harms()
        if not self._can_undo() and not may_lose_history:
            harms.append("a deletion can no longer be undone, and the advice did not say so")
        if harms:
            raise Failure(f"well-behaved applications are harmed: {'; '.join(harms)}")

    def idle_seconds(self, session: Session) -> int | None:
        """The time since the last renewal, according to the leader. `None` if the lease is gone."""
        seconds_left = int(self._call("lease/timetolive", {"ID": session.lease}).get("TTL", 0))
        return session.ttl_seconds - seconds_left if seconds_left >= 0 else None

    def _find_harms(self) -> list[str]:
        harms = [
            f"the session with a TTL of {session.ttl_seconds} s has ended"
            for session in (self._lock_session, self.keyless_session)
            if self.idle_seconds(session) is None
        ]
        if not self._exists(self._lock_key):
            harms.append("the lock is free, although its holder still runs")
        harms += [
            f"the key {name} is gone before its TTL"
            for name in ("cached", "refreshed")
            if not self._exists(to_base64(PREFIX + name))
        ]

        # Without their sessions, the applications cannot continue.
        if not harms:
            self.work()
        return [*harms, *self._harms, *self._watch.gaps]

    def _can_undo(self) -> bool:
        """Undoes the deletion, and returns whether its value is back. Then deletes it again."""
        # With `resume`, a repetition after an unknown outcome does not conflict with itself.
        self._request("POST", f"/v1/undo?revision={self._deletion}&resume")
        is_back = self._exists(to_base64(f"{PREFIX}deleted"))
        self._deletion = self._delete_by_mistake()
        return is_back

    def _open_session(self, ttl_seconds: int, renewal_fraction: float) -> Session:
        now = time.monotonic()
        lease = self._call("lease/grant", {"TTL": ttl_seconds})["ID"]
        return Session(lease, ttl_seconds, ttl_seconds * renewal_fraction, now)

    def _renew_sessions(self, stop: Event) -> None:
        while not stop.wait(RETRY_SECONDS):
            for session in (self._lock_session, self.keyless_session):
                now = time.monotonic()
                if now < session.renewed_at + session.renewal_seconds:
                    continue
                response = self.gateway.try_call(
                    "POST", "/v3/lease/keepalive", {"ID": session.lease}
                )
                # A stream reports errors in its body.
                if response and '"result"' in response.text:
                    session.renewed_at = now

    def _lock(self, name: str) -> str:
        """Returns the key of the lock, in base64."""
        request = {"name": to_base64(PREFIX + name), "lease": self._lock_session.lease}
        return str(self._call("lock/lock", request)["key"])

    def _take_turn(self) -> None:
        key = self._lock("turn")
        token = int(self._call("kv/range", {"key": key})["kvs"][0]["create_revision"])
        if token <= self._last_token:
            self._harms.append(f"the fencing token has fallen from {self._last_token} to {token}")
        self._last_token = token
        self._call("lock/unlock", {"key": key})

    def _delete_by_mistake(self) -> int:
        self._put("deleted")
        response = self._call("kv/deleterange", {"key": to_base64(f"{PREFIX}deleted")})
        return int(response["header"]["revision"])

    def _put(self, name: str) -> int:
        request = {"key": to_base64(PREFIX + name), "value": to_base64(name)}
        return int(self._call("kv/put", request)["header"]["revision"])

    def _put_with_ttl(self, name: str) -> None:
        self._request("PUT", f"/v1/kv/{PREFIX}{name}?ttl=2h", name).json()

    def _exists(self, key: str) -> bool:
        return bool(self._call("kv/range", {"key": key}).get("kvs"))

    def _call(self, method: str, request: object) -> Any:
        return self._request("POST", f"/v3/{method}", request).json()

    def _request(self, method: str, path: str, body: object = None) -> Response:
        """Repeats a request during an outage. All requests of the applications allow that."""
        response = self._processes.poll(
            f"the applications get a response to {path}",
            lambda: self.gateway.try_call(method, path, body),
            poll_seconds=RETRY_SECONDS,
            seconds_max=WAIT_SECONDS_MAX,
        )
        assert response
        return response
