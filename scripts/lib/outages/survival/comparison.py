"""The results of trials, and what counts as a violation.

A trial runs the clients through one outage, on either etcd or Quorate.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from launcher.processes import Failure

RESULT_FILE = "result.json"


@dataclass(frozen=True)
class TrialResult:
    # A use is one kind of call by one client, such as "etcdctl read". This says why each has
    # failed, or has None if it has survived.
    problems: dict[str, str | None]
    failed_without_fault: list[str] = field(default_factory=list)
    wrong_writes: list[str] = field(default_factory=list)

    @property
    def survivors(self) -> list[str]:
        return [use for use, problem in self.problems.items() if problem is None]

    @property
    def uses(self) -> list[str]:
        """All uses that have run, whether or not they had a problem."""
        return list(self.problems)

    def save(self, folder: Path) -> None:
        """Writes the file atomically, because another trial may be polling for it."""
        temporary = folder / f"{RESULT_FILE}.new"
        temporary.write_text(json.dumps(asdict(self), indent=1))
        temporary.rename(folder / RESULT_FILE)

    @staticmethod
    def load(folder: Path) -> "TrialResult | None":
        file = folder / RESULT_FILE
        return TrialResult(**json.loads(file.read_text())) if file.exists() else None


def wrong_writes(versions: Mapping[str, int], acknowledged: Iterable[str]) -> list[str]:
    """Describes the writes that were repeated or lost.

    Each key was written by a single call, so its version is the number of executions.
    """
    repeated = [
        f"the write of {key} was executed {version} times"
        for key, version in versions.items()
        if version > 1
    ]
    lost = [
        f"the acknowledged write of {key} is lost" for key in acknowledged if key not in versions
    ]
    return repeated + lost


def required_uses(on_etcd: TrialResult, on_quorate: TrialResult) -> list[str]:
    """The uses of this run that have survived on etcd, and so must survive on Quorate.

    A saved result of etcd may have more uses than this run, but not fewer.
    """
    if missing := on_quorate.problems.keys() - on_etcd.problems.keys():
        raise Failure(f"etcd's result lacks {', '.join(sorted(missing))}")
    return [use for use in on_etcd.survivors if use in on_quorate.problems]


def violations(on_etcd: TrialResult, on_quorate: TrialResult) -> list[str]:
    """Describes wrong writes, and the uses that survive only on etcd.

    A comparison that proves nothing is a violation too: if a use fails without a fault, or if none
    survives on etcd.
    """
    required = required_uses(on_etcd, on_quorate)
    # A use that fails without a fault is reported below instead.
    only_on_etcd = [
        use for use in required if use not in on_quorate.survivors + on_quorate.failed_without_fault
    ]
    messages = [f"{use} survives only on etcd: {on_quorate.problems[use]}" for use in only_on_etcd]

    for store, result in [("etcd", on_etcd), ("Quorate", on_quorate)]:
        messages += [
            f"{use} fails on {store} without a fault: {result.problems[use]}"
            for use in result.failed_without_fault
        ]
    if not required:
        messages.append("nothing survives on etcd")
    return on_quorate.wrong_writes + messages
