"""What clients have asked and seen, in the format of crates/checkers, and its checks."""

import json
import subprocess
import time
from base64 import b64decode
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

from launcher.client import Response
from launcher.processes import Failure

from .gateway import Gateway, encoded

OPERATIONS_MIN = 50
Json = dict[str, Any]


class History:
    """For all threads. Each key is written once, with its name as the value."""

    def __init__(self, prefix: str) -> None:
        """The prefix ends with a slash."""
        self.prefix = prefix
        self.records: list[Json] = []
        # The revision of each write, in the order of the responses.
        self.acknowledged: dict[str, int] = {}
        self.cluster_ids: set[str] = set()
        self.faults: list[Json] = []
        self._last_key = f"{prefix}none"
        self._began = time.monotonic_ns()

    def now(self) -> int:
        return time.monotonic_ns() - self._began

    def put(self, client: int, gateway: Gateway, name: str) -> Response:
        key = self.prefix + name
        body = dict.fromkeys(["key", "value"], encoded(key))
        response = self._ask(client, gateway, {"put": {"key": key, "value": key}}, "kv/put", body, lambda _: "put")
        if response.is_ok:
            self.acknowledged[key] = _revision(response.json())
            self._last_key = key
        return response

    def read_last(self, client: int, gateway: Gateway) -> Response:
        key = self._last_key
        return self._ask(client, gateway, {"read": {"keys": {"key": key}}}, "kv/range", {"key": encoded(key)}, _read)

    def read_all(self, client: int, gateway: Gateway) -> Response:
        return self._ask(client, gateway, {"read": {"keys": {"prefix": self.prefix}}}, "kv/range", self.all_keys, _read)

    def hash(self, client: int, gateway: Gateway, revision: int) -> Response:
        def reply(answer: Json) -> Json:
            return {
                "hash": {
                    "hash": int(answer["hash"]),
                    "revision": revision,
                    "compact_revision": max(0, int(answer.get("compact_revision", 0))),
                }
            }

        return self._ask(client, gateway, {"hash": {"revision": revision}}, "maintenance/hashkv", {"revision": revision}, reply)

    @property
    def all_keys(self) -> Json:
        return {"key": encoded(self.prefix), "range_end": encoded(f"{self.prefix[:-1]}0")}

    def require_writes(self, who: str, found: Json, up_to: int | None = None) -> None:
        """Fails unless a read of all keys has each acknowledged write, with its revision."""
        revisions = {pair["key"]: pair["mod_revision"] for pair in _read(found)["read"] if pair["key"] == pair["value"]}
        lost = [key for key, revision in self.acknowledged.items() if revision <= (up_to or revision) and revisions.get(key) != revision]
        if lost:
            raise Failure(f"{who} lacks {len(lost)} acknowledged writes, such as {lost[0]} of revision {self.acknowledged[lost[0]]}")

    def longest_pause(self, fault: Json) -> float:
        """The longest time without an acknowledged write, in seconds."""
        ends = [record["end_ns"] for record in list(self.records) if "put" in record["request"] and "ok" in record["outcome"]]
        times = [fault["start_ns"], *sorted(end for end in ends if fault["start_ns"] < end < fault["end_ns"]), fault["end_ns"]]
        return float(max(later - earlier for earlier, later in pairwise(times)) / 1e9)

    def errors(self, fault: Json) -> Counter[str]:
        during = (record["outcome"] for record in list(self.records) if fault["start_ns"] < record["end_ns"] < fault["end_ns"])
        return Counter(error for outcome in during for kind, error in outcome.items() if kind != "ok")

    def check(self, quorate: Path, folder: Path, has_older_release: bool) -> None:
        """Uses the checkers of `quorate chaos`. Web apps write to the store too, and a restore skips revisions."""
        folder.mkdir()
        settings = {"operations_min": OPERATIONS_MIN, "faults": self.faults, "strangers": True, "older_release": has_older_release}
        (folder / "settings.json").write_text(json.dumps(settings))
        (folder / "history.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in self.records))
        checked = subprocess.run([quorate, "chaos", "--again", folder], capture_output=True, text=True, check=False)
        (folder / "checks.txt").write_text(checked.stdout + checked.stderr)
        if checked.returncode != 0:
            raise Failure(f"the checkers do not accept the history:\n{checked.stdout}{checked.stderr}")

    def _ask(self, client: int, gateway: Gateway, request: Json, method: str, body: Json, reply: Callable[[Json], object]) -> Response:
        record = {"client": client, "endpoint": gateway.host.partition(".")[0], "start_ns": self.now(), "request": request}
        refusal = gateway.log_in()
        response = refusal or gateway.call(method, body)
        outcome: Json
        if response.is_ok:
            answer = response.json()
            self.cluster_ids.add(answer["header"]["cluster_id"])
            outcome = {"ok": {"revision": _revision(answer), "reply": reply(answer)}}
        else:
            outcome = {"failed" if refusal or "this cluster is a standby" in response.text else "unknown": str(response)}
        self.records.append(record | {"end_ns": self.now(), "outcome": outcome})
        return response


def _revision(answer: Json) -> int:
    return int(answer["header"]["revision"])


def _read(answer: Json) -> Json:
    def pair(found: Json) -> Json:
        texts: Json = {name: b64decode(found[name]).decode() for name in ["key", "value"]}
        return texts | {name: int(found[name]) for name in ["create_revision", "mod_revision", "version"]}

    return {"read": [pair(found) for found in answer.get("kvs", [])]}
