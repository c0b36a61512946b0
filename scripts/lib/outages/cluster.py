"""Three members with default timeouts, whose DNS and log output can be made to fail."""

import os
import socket
import threading
from contextlib import suppress
from pathlib import Path

from launcher.network import MEMBER_COUNT, PEER_PORT, ROUTER_ADDRESS, Network, member_address
from launcher.node import Flags
from launcher.processes import Processes, output_of
from launcher.site import Site

CALL_SECONDS_MAX = 5
DNS_PORT = 53


def host_name(member: int) -> str:
    return f"n{member}.outage.test"


class NameResolution:
    """Resolves the members' names through a hosts file, which `fail` empties.

    Lookups then go to a name server that never answers. This mounts over files in /etc, so it is
    only for a process with a mount namespace of its own.
    """

    def __init__(self, folder: Path) -> None:
        self._hosts = folder / "hosts"
        self._silent_name_server = socket.socket(type=socket.SOCK_DGRAM)
        self._silent_name_server.bind((ROUTER_ADDRESS, DNS_PORT))
        self.repair()

        (folder / "resolv.conf").write_text(f"nameserver {ROUTER_ADDRESS}\n")
        for name in ["hosts", "resolv.conf"]:
            output_of(["mount", "--bind", folder / name, f"/etc/{name}"])

    def fail(self) -> None:
        self._hosts.write_text("")

    def repair(self) -> None:
        self._hosts.write_text(
            "".join(
                f"{member_address(member)} {host_name(member)}\n" for member in range(MEMBER_COUNT)
            )
        )


class LogPipe:
    """Copies a log to its file, unless it is told to stop reading."""

    def __init__(self, log: Path) -> None:
        self.path = log.with_suffix(".pipe")
        os.mkfifo(self.path)
        self._log = log
        self._may_read = threading.Event()
        self._may_read.set()
        threading.Thread(target=self._copy, daemon=True).start()

    def block(self) -> None:
        """Fills the pipe, so that the next line has to wait."""
        self._may_read.clear()
        pipe = os.open(self.path, os.O_WRONLY | os.O_NONBLOCK)
        with suppress(BlockingIOError):
            while True:
                os.write(pipe, b"\n")
        os.close(pipe)

    def repair(self) -> None:
        self._may_read.set()

    def _copy(self) -> None:
        with self.path.open("rb", buffering=0) as pipe, self._log.open("ab", buffering=0) as log:
            while self._may_read.wait() and (lines := pipe.read(1 << 16)):
                # Leaves out the newlines with which `block` has filled the pipe.
                log.write(lines.lstrip(b"\n"))


class Cluster(Site):
    """Members reach each other by their host names.

    A `Site` is one cluster with its processes, disks and links, on which faults act.
    """

    call_seconds_max = CALL_SECONDS_MAX

    def __init__(
        self,
        processes: Processes,
        command: list[str],
        network: Network,
        name_resolution: NameResolution,
    ) -> None:
        super().__init__(
            processes, command, [f"n{member}" for member in range(MEMBER_COUNT)], network
        )
        self.flags_by_node = {
            node: {"initial-advertise-peer-urls": _peer_url(member)}
            for member, node in enumerate(self.nodes)
        }
        self.name_resolution = name_resolution
        self.pipes: list[LogPipe] = []

    def attach_log_pipes(self) -> None:
        """Makes each member write a debug log to a pipe. Call it before the members start."""
        self.flags["log-level"] = "debug"
        for node in self.nodes:
            self.pipes.append(LogPipe(node.process.log))
            self.command_prefixes[node] += [
                "sh",
                "-c",
                'exec "$@" 2>"$0"',
                str(self.pipes[-1].path),
            ]

    def enable_join(self) -> None:
        """Uses Quorate's --join instead of --initial-cluster. Call it before the members start."""
        self._uses_join_flag = True

    def repair(self) -> None:
        super().repair()
        self.name_resolution.repair()
        for pipe in self.pipes:
            pipe.repair()

    def _bootstrap_flags(self) -> Flags:
        if self._uses_join_flag:
            return {
                "join": ",".join(map(_peer_url, range(MEMBER_COUNT))),
                "bootstrap-expect": MEMBER_COUNT,
            }

        members = [f"n{member}={_peer_url(member)}" for member in range(MEMBER_COUNT)]
        return {"initial-cluster": ",".join(members)}


def _peer_url(member: int) -> str:
    return f"http://{host_name(member)}:{PEER_PORT}"
