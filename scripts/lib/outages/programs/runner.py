"""Runs the uses of one client, each in a thread and with a connection of its own.

A use stands for a program that makes one kind of call. It repeats nothing, unless its client does
that itself. The drill, which is the script that causes the outage, sets the variables below, and
gives a cue by creating the file `$CUES.NAME`. Most uses make one call at each of the cues `before`,
`during` and `after`. Watches, locks and elections instead wait until the drill deletes their key.

Uses report in lines of the form `@ USE EVENT [DETAIL]`, which `survival/programs.py` reads.
"""

import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any

CLIENT = os.environ["CLIENT"]
CUE_FILE_PREFIX = os.environ["CUES"]
ENDPOINT = os.environ["ENDPOINT"]
HOST, PORT = ENDPOINT.split(":")
# These four are only set for a cluster with TLS and users.
CA, CERT, KEY, PASSWORD = (
    os.environ.get(f"CLIENT_{name}", "") for name in ["CACERT", "CERT", "KEY", "PASSWORD"]
)
IS_SECURE = bool(CA)
# Whether the servers have the call `KV/RangeStream`, which etcd lacks before 3.7.
HAS_RANGE_STREAM = bool(os.environ["HAS_RANGE_STREAM"])
# Only set if tokens expire within the test.
TOKEN_TTL_SECONDS = int(os.environ.get("TOKEN_TTL_SECONDS", "0"))

# The drill writes this key before it starts the programs.
EXISTING_KEY = "/existing"
LEASE_TTL_SECONDS = 300
DEADLINE_SECONDS = 60
POLL_SECONDS = 0.05
# Dozens of new connections at once would overload an unoptimized build, which is another fault.
START_SPREAD_SECONDS = 2
CALL_SPREAD_SECONDS = 1
# After this time, a use stops waiting for its turn, so that a call that hangs blocks no others.
TURN_SECONDS_MAX = 10
WRITE_PAUSE_SECONDS_MAX = 0.2
# Without this option, all channels of grpcio in a process share one connection.
SEPARATE_CONNECTION_OPTIONS = [("grpc.use_local_subchannel_pool", 1)]
# The uses whose calls need the root role.
ROOT_USES = {"auth-status", "auth-read", "member-update", "status", "alarms", "hash", "snapshot"}

_turn_lock = threading.Lock()
_cues = {name: threading.Event() for name in ["before", "fault", "during", "after"]}


class UseFailed(Exception):
    """A failure for which the client has no exception."""


@dataclass(frozen=True)
class Use:
    """One running use. The methods that take a call return whether the use survived the outage."""

    name: str
    # Its place among the client's uses, from 0 to 1, by which their starts and calls are staggered.
    stagger_fraction: float

    @property
    def user(self) -> str:
        return "root" if self.name in ROOT_USES else "app"

    @property
    def lock_name(self) -> str:
        return f"/locks/{CLIENT}-{self.name}"

    @property
    def key(self) -> str:
        """The key that a watch observes, or that holds the lock or leads the election."""
        return f"{self.lock_name}/key"

    def report(self, event: str, detail: str = "") -> None:
        # A single write keeps the lines of different threads apart.
        os.write(1, f"@ {self.name} {event} {' '.join(detail.split())}\n".encode())

    def call_on_cues(
        self, call: Callable[[], object], cues: Sequence[str] = ("before", "during", "after")
    ) -> bool:
        for cue in cues:
            _cues[cue].wait()
            self.report("calls", cue)
            if cue == "during":
                time.sleep(self.stagger_fraction * CALL_SPREAD_SECONDS)
                response = call()
            else:
                response = _call_in_turn(call)

            if not response:
                return False
            self.report("served", cue)
        return True

    def call_before_and_after_fault(self, call: Callable[[], object]) -> bool:
        return self.call_on_cues(call, ["before", "after"])

    def call_within_token_ttl(self, call: Callable[[], object]) -> bool:
        """Calls so rarely that each of three members would see the token less than once per TTL."""
        while not has_cue("after"):
            if not call():
                return False
            self.report("served")
            # A balancer that takes three members in turn reaches each every 1.2 TTLs.
            _cues["after"].wait(0.4 * TOKEN_TTL_SECONDS)
        return bool(call())

    def write_on_cues(self, put: Callable[[str], object]) -> bool:
        numbers = count()
        return self.call_on_cues(lambda: self._write(put, next(numbers)))

    def keep_writing(self, put: Callable[[str], object]) -> bool:
        """Writes continuously from the cue `fault` on, so that the fault interrupts some writes.

        These writes may fail, because only their effects on the store are checked.
        """
        if not self.call_on_cues(lambda: self._write(put, number=0), ["before"]):
            return False

        _cues["fault"].wait()
        number = 1
        # The pause grows by 1 ms per write: writes are dense when the fault begins, and later cost
        # little CPU time.
        while not _cues["after"].wait(min(number / 1000, WRITE_PAUSE_SECONDS_MAX)):
            with suppress(Exception):
                self._write(put, number)
            number += 1
        return True

    def _write(self, put: Callable[[str], object], number: int) -> bool:
        """Each write has a key of its own, whose version tells how often it was executed."""
        key = f"/writes/{CLIENT}-{self.name}/{number}"
        if not put(key):
            return False
        self.report("wrote", key)
        return True


# The function of each use, by name. It returns a true value if the use has survived.
Uses = dict[str, Callable[[Use], object]]
# The same for a library, whose uses also get a client.
LibraryUses = dict[str, Callable[[Use, Any], object]]


def has_cue(name: str) -> bool:
    return _cues[name].is_set()


def run_library(uses: LibraryUses, connect: Callable[[Use], object]) -> None:
    def connect_and_perform(use: Use) -> object:
        client = _call_in_turn(lambda: connect(use))
        return uses[use.name](use, client)

    run(dict.fromkeys(uses, connect_and_perform))


def run(uses: Uses) -> None:
    """Runs until the drill kills this process."""
    # Favours the servers. At a much lower priority, TLS handshakes time out on a busy machine.
    os.nice(3)

    names = list(filter(_is_applicable, uses))
    os.write(1, f"uses: {' '.join(names)}\n".encode())
    for index, name in enumerate(names):
        use = Use(name, index / len(names))
        threading.Thread(target=_run_and_report, args=(use, uses[name]), daemon=True).start()

    for name, event in _cues.items():
        while not os.path.exists(f"{CUE_FILE_PREFIX}.{name}"):
            time.sleep(POLL_SECONDS)
        event.set()
    threading.Event().wait()


def _call_in_turn(call: Callable[[], object]) -> object:
    """Outside the fault, the uses take turns, so that the load adapts to the machine."""
    has_turn = _turn_lock.acquire(timeout=TURN_SECONDS_MAX)
    try:
        return call()
    finally:
        if has_turn:
            _turn_lock.release()


def _is_applicable(name: str) -> bool:
    """Whether the use runs in this test. `login` and `token` need a cluster with users."""
    # With a short TTL, the tokens of the other uses would expire between two cues.
    if TOKEN_TTL_SECONDS:
        return name == "token"
    if name == "token":
        return False
    if IS_SECURE:
        # A change of roles makes concurrent calls fail at random, with "revision of auth store is
        # old".
        return name != "auth-write"
    return name != "login"


def _run_and_report(use: Use, perform: Callable[[Use], object]) -> None:
    # The drill compacts the history before it gives the first cue. These two uses begin earlier, so
    # they cannot resume at the revision at which they began.
    if use.name not in ["watch", "lock"]:
        _cues["before"].wait()
        time.sleep(use.stagger_fraction * START_SPREAD_SECONDS)

    try:
        if not perform(use):
            raise UseFailed("wrong response")
    except Exception as error:  # noqa: BLE001 - Every error ends the use, and must be reported.
        use.report("failed", _describe_error(error))
    else:
        use.report("survived")


def _describe_error(error: BaseException) -> str:
    """Prefers gRPC's status, which some clients hide behind an exception of their own."""
    for cause in [error, error.__context__]:
        if cause and hasattr(cause, "code") and hasattr(cause, "details"):
            return f"{cause.code().name}: {cause.details()}"
    return f"{type(error).__name__}: {getattr(error, 'detail_text', None) or error}"
