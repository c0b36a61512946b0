"""The uses of etcdctl, which stands for etcd's Go client. With users, each call logs in first.

A use is one kind of call that should survive an outage. `runner.py` runs them. A cue is the
signal to make the next call. The script that causes the outage gives one before, one during and one
after the fault.
"""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from itertools import count

from . import runner
from .runner import EXISTING_KEY, LEASE_TTL_SECONDS, Use, UseFailed

ETCDCTL = os.environ["ETCDCTL"]
# The uses that run the same command at each cue: the command, and text that its output must have.
COMMANDS = {
    "read": (f"get {EXISTING_KEY}", EXISTING_KEY),
    "serializable-read": (f"get {EXISTING_KEY} --consistency=s", EXISTING_KEY),
    "delete": ("del /missing", "0"),
    "lease-grant": (f"lease grant {LEASE_TTL_SECONDS}", "granted"),
    "lease-list": ("lease list", "found"),
    "auth-status": ("auth status", "Authentication Status"),
    "auth-read": ("role list", "app"),
    "members": ("member list", "started"),
    "status": ("endpoint status", runner.ENDPOINT),
    "alarms": ("alarm list", ""),
}


def stream_etcdctl(use: Use, command: str, stdin: str = "") -> Iterator[str]:
    flags = [
        f"--endpoints={runner.ENDPOINT}",
        f"--command-timeout={runner.DEADLINE_SECONDS}s",
        f"--dial-timeout={runner.DEADLINE_SECONDS}s",
    ]
    if runner.IS_SECURE:
        flags += [
            f"--cacert={runner.CA}",
            f"--cert={runner.CERT}",
            f"--key={runner.KEY}",
            f"--user={use.user}:{runner.PASSWORD}",
        ]

    with (
        tempfile.TemporaryFile("w+") as stdin_file,
        open(f"{runner.CUE_FILE_PREFIX}-{use.name}.log", "a+") as log,
    ):
        stdin_file.write(stdin)
        stdin_file.seek(0)
        # setpriv ends etcdctl together with this thread.
        arguments = ["setpriv", "--pdeathsig=KILL", ETCDCTL, *flags, *command.split()]
        child = subprocess.Popen(
            arguments, stdin=stdin_file, stdout=subprocess.PIPE, stderr=log, text=True
        )
        yield from child.stdout or []

        if child.wait():
            log.seek(0)
            _, _, last_line = log.read().strip().rpartition("\n")
            raise UseFailed(last_line)


def run_etcdctl(use: Use, command: str, stdin: str = "") -> str:
    return "".join(stream_etcdctl(use, command, stdin))


def grant_lease(use: Use, ttl_seconds: int = LEASE_TTL_SECONDS) -> str:
    """Returns the ID from the output "lease ID granted with TTL(…)"."""
    return run_etcdctl(use, f"lease grant {ttl_seconds}").split()[1]


def run_command_on_cues(use: Use) -> bool:
    command, expected = COMMANDS[use.name]
    return use.call_on_cues(lambda: expected in run_etcdctl(use, command))


def keep_alive(use: Use) -> bool:
    lease = grant_lease(use, int(os.environ["SESSION_TTL_SECONDS"]))
    for line in stream_etcdctl(use, f"lease keep-alive {lease}"):
        if "keepalived" not in line:
            raise UseFailed(line)
        if runner.has_cue("after"):
            return True
        use.report("served")
    return False


def read_lease(use: Use) -> bool:
    lease = grant_lease(use)
    return use.call_on_cues(lambda: "remaining" in run_etcdctl(use, f"lease timetolive {lease}"))


def revoke_leases(use: Use) -> bool:
    # One for each cue: before, during and after the fault.
    leases = [grant_lease(use) for _ in range(3)]
    return use.call_on_cues(lambda: "revoked" in run_etcdctl(use, f"lease revoke {leases.pop()}"))


def add_roles(use: Use) -> bool:
    numbers = count()
    return use.call_on_cues(lambda: "created" in run_etcdctl(use, f"role add role-{next(numbers)}"))


def update_member(use: Use) -> bool:
    member, _, _, peer_url, *_ = run_etcdctl(use, "member list").split(", ")
    return use.call_on_cues(
        lambda: "updated" in run_etcdctl(use, f"member update {member} --peer-urls={peer_url}")
    )


def acquire_lock_or_leadership(use: Use, command: str) -> bool:
    """`lock` and `elect` print their key once they have succeeded."""
    return next(stream_etcdctl(use, command)).startswith(use.lock_name)


def read_first_event(use: Use) -> bool:
    watch = stream_etcdctl(use, f"watch {use.key}")
    line = next(watch)
    # In some outages, Quorate makes the client resume its watch elsewhere, and may send one
    # progress notification first. This variable is set for those outages.
    if line.startswith("progress notify") and "MOVES_GO_WATCHES" in os.environ:
        line = next(watch)

    if line != "DELETE\n":
        raise UseFailed(line)
    return True


# Only newer releases of etcdctl can call RangeStream.
if "--stream" in subprocess.check_output([ETCDCTL, "get", "--help"], text=True):
    COMMANDS["range-stream"] = (f"get {EXISTING_KEY} --stream", EXISTING_KEY)

USES: runner.Uses = {
    **dict.fromkeys(COMMANDS, run_command_on_cues),
    # `write_on_cues` is like `call_on_cues`, but passes a new key to each call and reports the
    # write.
    "write": lambda use: use.write_on_cues(lambda key: "OK" in run_etcdctl(use, f"put {key} new")),
    "read-txn": lambda use: use.call_on_cues(
        lambda: EXISTING_KEY in run_etcdctl(use, "txn", f"\nget {EXISTING_KEY}\n\n\n")
    ),
    "write-txn": lambda use: use.write_on_cues(
        lambda key: "SUCCESS" in run_etcdctl(use, "txn", f"\nput {key} new\n\n\n")
    ),
    "lease": keep_alive,
    "lease-ttl": read_lease,
    "lease-revoke": revoke_leases,
    "auth-write": add_roles,
    "member-update": update_member,
    "watch": lambda use: "DELETE\n" in stream_etcdctl(use, f"watch {use.key}"),
    "first-event": read_first_event,
    "lock": lambda use: acquire_lock_or_leadership(
        use, f"lock --ttl={LEASE_TTL_SECONDS} {use.lock_name}"
    ),
    "election": lambda use: acquire_lock_or_leadership(use, f"elect {use.lock_name} candidate"),
}
runner.run(USES)
