"""Writes and reads a store's past: its keys at each revision, and who changed them when."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from launcher.client import to_base64
from launcher.processes import Processes

from .clients import Session
from .ledger import Keys, copy_differences

EDITED_PREFIX = "edited/"
REVISIONS_PER_PAGE = 50

# One revision, as `/v1/history` returns it.
Entry = Mapping[str, Any]


@dataclass(frozen=True)
class History:
    keys_by_revision: Mapping[int, Keys]
    entries_by_revision: Mapping[int, Entry]


def write_edits(store: Session) -> None:
    """Overwrites and deletes keys, so that some values exist only in the history."""

    def put(name: str, value: str) -> None:
        body = {"key": to_base64(EDITED_PREFIX + name), "value": to_base64(value)}
        store.call("POST", "/v3/kv/put", body).json()

    def delete(name: str) -> None:
        store.call("POST", "/v3/kv/deleterange", {"key": to_base64(EDITED_PREFIX + name)}).json()

    for name in ["overwritten", "deleted", "recreated"]:
        put(name, f"first value of {name}")
        put(name, f"second value of {name}")

    delete("deleted")
    delete("recreated")
    put("recreated", "third value of recreated")


def read_history(store: Session, processes: Processes, last_revision: int) -> History:
    """Raises `Failure` if a revision up to `last_revision` was compacted, or does not exist."""
    keys = {
        revision: store.read_keys(processes, revision=revision)[1]
        for revision in range(1, last_revision + 1)
    }

    entries: dict[int, Entry] = {}
    until: int | None = last_revision
    while until:
        query = {"prefix": "", "values": "true", "until": until, "limit": REVISIONS_PER_PAGE}
        page = store.call_after_outage(processes, "GET", f"/v1/history?{urlencode(query)}").json()
        entries |= {entry["revision"]: entry for entry in page["revisions"]}
        until = page.get("next")

    return History(keys, entries)


def history_differences(original: History, copy: History) -> list[str]:
    keys = [
        f"at revision {revision}, {difference}"
        for revision, expected in original.keys_by_revision.items()
        for difference in copy_differences(expected, copy.keys_by_revision.get(revision, {}))
    ]
    # A later release may add fields to an entry.
    entries = [
        f"revision {revision} has the {field} {found!r} instead of {value!r}"
        for revision, expected in original.entries_by_revision.items()
        for field, value in expected.items()
        if (found := copy.entries_by_revision.get(revision, {}).get(field)) != value
    ]
    return keys + entries
