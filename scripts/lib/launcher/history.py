"""Records the calls of clients in the format of crates/checkers, and checks them."""

import json
import subprocess
import time
from base64 import b64decode
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

from .client import Response, to_base64
from .processes import Failure

# With fewer answered operations, the checkers neither pass nor fail a run.
OPERATIONS_MIN = 50
Json = dict[str, Any]


class Endpoint(Protocol):
    @property
    def name(self) -> str: ...

    def call(self, method: str, request: object) -> Response: ...


class History:
    """Records the calls of all client threads.

    Each key is written once, with its name as the value.
    """

    def __init__(self, prefix: str) -> None:
        """The prefix ends with a slash."""
        self.prefix = prefix
        self.records: list[Json] = []
        # The revision of each acknowledged write by its key, in the order of the responses.
        self.acknowledged: dict[str, int] = {}
        self.cluster_ids: set[str] = set()
        # The injected faults, each with its `start_ns` and `end_ns`.
        self.faults: list[Json] = []
        # The key for `read_last`. Before the first write, it is one that does not exist.
        self._last_key = f"{prefix}none"
        self._began_ns = time.monotonic_ns()

    def now(self) -> int:
        """Nanoseconds since the history was created."""
        return time.monotonic_ns() - self._began_ns

    def put(
        self, client: int, endpoint: Endpoint, name: str, size: int = 0, is_read_back: bool = True
    ) -> Response:
        """Pads the value to `size` bytes. `read_last` skips the key unless it `is_read_back`."""
        key = self.prefix + name
        value = key.ljust(size, ".")
        body = {"key": to_base64(key), "value": to_base64(value)}
        response = self.call_and_record(
            client, endpoint, {"put": {"key": key, "value": value}}, "kv/put", body, lambda _: "put"
        )

        if answer := successful_message(response):
            self.acknowledged[key] = revision_of(answer)
            if is_read_back:
                self._last_key = key
        return response

    def read_last(self, client: int, endpoint: Endpoint) -> Response:
        """Reads the key that was written last by any client."""
        key = self._last_key
        return self.call_and_record(
            client,
            endpoint,
            {"read": {"keys": {"key": key}}},
            "kv/range",
            {"key": to_base64(key)},
            _read_reply,
        )

    def read_all(self, client: int, endpoint: Endpoint) -> Response:
        return self.call_and_record(
            client,
            endpoint,
            {"read": {"keys": {"prefix": self.prefix}}},
            "kv/range",
            self.all_keys,
            _read_reply,
        )

    def hash(self, client: int, endpoint: Endpoint, revision: int) -> Response:
        def to_reply(answer: Json) -> Json:
            return {
                "hash": {
                    "hash": int(answer["hash"]),
                    "revision": revision,
                    "compact_revision": max(0, int(answer.get("compact_revision", 0))),
                }
            }

        return self.call_and_record(
            client,
            endpoint,
            {"hash": {"revision": revision}},
            "maintenance/hashkv",
            {"revision": revision},
            to_reply,
        )

    @property
    def all_keys(self) -> Json:
        """The range of the prefix. `0` is the character after the slash."""
        return {"key": to_base64(self.prefix), "range_end": to_base64(f"{self.prefix[:-1]}0")}

    def require_writes(self, node_name: str, range_answer: Json, up_to: int | None = None) -> None:
        """Fails unless a read of all keys has each acknowledged write, with its revision.

        With `up_to`, writes after that revision may be missing. A padded value counts as lost, so
        this is only for histories without padding.
        """
        revisions = {
            pair["key"]: pair["mod_revision"]
            for pair in _read_reply(range_answer)["read"]
            if pair["key"] == pair["value"]
        }
        lost = [
            key
            for key, revision in self.acknowledged.items()
            if (not up_to or revision <= up_to) and revisions.get(key) != revision
        ]
        if lost:
            raise Failure(
                f"{node_name} lacks {len(lost)} acknowledged writes, "
                f"such as {lost[0]} of revision {self.acknowledged[lost[0]]}"
            )

    def longest_pause(self, fault: Json) -> float:
        """The longest time without an acknowledged write, in seconds."""
        acknowledged_at_ns = [
            record["end_ns"]
            for record in list(self.records)
            if "put" in record["request"] and "ok" in record["outcome"]
        ]
        gap_ns, _ = longest_gap(acknowledged_at_ns, fault["start_ns"], fault["end_ns"])
        return gap_ns / 1e9

    def errors(self, fault: Json) -> Counter[str]:
        during = (
            record["outcome"]
            for record in list(self.records)
            if fault["start_ns"] < record["end_ns"] < fault["end_ns"]
        )
        return Counter(
            error for outcome in during for kind, error in outcome.items() if kind != "ok"
        )

    def check(
        self, quorate: Path, folder: Path, has_other_writers: bool, has_older_release: bool = False
    ) -> int:
        """Runs the checkers of `quorate chaos`, saves their output as checks.txt in `folder`, and
        returns their exit code.
        """
        folder.mkdir(exist_ok=True)
        settings = {
            "operations_min": OPERATIONS_MIN,
            "faults": self.faults,
            # The checkers' name for writers whose requests are not in the history.
            "strangers": has_other_writers,
            # Skips the read-your-writes check: older releases acknowledge a write before they apply
            # it locally.
            "older_release": has_older_release,
        }
        (folder / "settings.json").write_text(json.dumps(settings))
        (folder / "history.jsonl").write_text(
            "".join(f"{json.dumps(record)}\n" for record in self.records)
        )

        # `--again` checks the history in a folder instead of starting a new run.
        checkers = subprocess.run(
            [quorate, "chaos", "--again", folder], capture_output=True, text=True, check=False
        )
        (folder / "checks.txt").write_text(checkers.stdout + checkers.stderr)
        return checkers.returncode

    def call_and_record(
        self,
        client: int,
        endpoint: Endpoint,
        request: Json,
        method: str,
        body: Json,
        to_reply: Callable[[Json], object],
    ) -> Response:
        """Calls `method` with `body`, and records the call as `request`.

        `to_reply` converts a successful answer into the format of the checkers.
        """
        start_ns = self.now()
        response = endpoint.call(method, body)

        outcome: Json
        if answer := successful_message(response):
            if "cluster_id" in answer["header"]:
                self.cluster_ids.add(answer["header"]["cluster_id"])
            outcome = {"ok": {"revision": revision_of(answer), "reply": to_reply(answer)}}
        else:
            # A refusal means that the request was certainly not executed.
            outcome = {"failed" if response.is_refusal else "unknown": str(response)}

        self.record(client, endpoint, start_ns, request, outcome)
        return response

    def record(
        self, client: int, endpoint: Endpoint, start_ns: int, request: Json, outcome: Json
    ) -> None:
        record = {
            "client": client,
            "endpoint": endpoint.name,
            "start_ns": start_ns,
            "end_ns": self.now(),
        }
        self.records.append(record | {"request": request, "outcome": outcome})


def successful_message(response: Response) -> Json | None:
    """The first message, unless it is an error.

    A stream has one message in each line, and reports errors with status 200.
    """
    message = (
        json.loads(response.text.partition("\n")[0]) if response.is_ok and response.text else {}
    )
    answer: Json = message.get("result", message)
    return answer if "header" in answer else None


def longest_gap(times: Iterable[float], began: float, ended: float) -> tuple[float, float]:
    """The length and the end of the longest interval between `began` and `ended` that contains none
    of `times`.
    """
    during = sorted([began, ended, *(at for at in times if began < at < ended)])
    return max((later - earlier, later) for earlier, later in pairwise(during))


def revision_of(answer: Json) -> int:
    return int(answer["header"].get("revision", 0))


def decode_key_value(pair: Json) -> Json:
    texts: Json = {name: b64decode(pair[name]).decode() for name in ["key", "value"]}
    return texts | {
        name: int(pair[name]) for name in ["create_revision", "mod_revision", "version"]
    }


def _read_reply(answer: Json) -> Json:
    return {"read": [decode_key_value(pair) for pair in answer.get("kvs", [])]}
