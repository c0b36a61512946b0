"""A client that leaks connections.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

import resource
import socket

from launcher.processes import HOST

from ..catalog import scenario
from ..drill import Drill

COUNT_CONNECTIONS_COMMAND = (
    "ss -Htn state established 'sport = :2379' "
    """| awk '{sub(/:[0-9]+$/, "", $4); print $4}' | sort | uniq -c | sort -rn | head"""
)
OPEN_FILES_LIMIT = 1024
# The files that a node withholds from clients. The alert fires at 90 % of the others.
RESERVED_FILES = 300
LEAKING_CLIENT_ADDRESS = "127.0.0.2"


def leak_connection(drill: Drill, port: int, path: str) -> socket.socket:
    """Opens a connection and sends a request, because the server would soon close a silent one."""
    connection = socket.create_connection(
        (HOST, port), timeout=10, source_address=(LEAKING_CLIENT_ADDRESS, 0)
    )
    drill.processes.cleanups.append(connection.close)
    connection.sendall(f"GET {path} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
    return connection


def check_leaking_client_is_listed(drill: Drill, port: int, link: str | None = None) -> None:
    # With `link`, the command is looked up in the section to which the runbook links.
    counts = drill.run_from_runbook(COUNT_CONNECTIONS_COMMAND, {"2379": port}, link=link)
    # Each line has a count and an address, so the second word is the busiest client.
    drill.check(
        counts.split()[1:2] == [LEAKING_CLIENT_ADDRESS],
        "the first line is not that of the client with most connections",
    )


@scenario("QuorateFileDescriptors", "ss", "prlimit")
def a_client_leaks_connections(drill: Drill) -> None:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    drill.check(
        hard_limit >= 2 * OPEN_FILES_LIMIT,
        f"this drill needs a hard limit of {2 * OPEN_FILES_LIMIT} open files",
    )
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    cluster = drill.create_cluster(size=1)
    node = cluster.nodes[0]
    cluster.command_prefixes[node] = ["prlimit", f"--nofile={OPEN_FILES_LIMIT}"]
    cluster.start_all()

    def used_fraction() -> float:
        return node.metric("process_open_fds") / (node.metric("process_max_fds") - RESERVED_FILES)

    def use_up_descriptors() -> list[socket.socket]:
        """The node closes idle connections at its limit, so the client opens more than remain."""
        connections = []
        for _ in range(OPEN_FILES_LIMIT - RESERVED_FILES):
            connections.append(leak_connection(drill, node.client_port, "/version"))
            connections[-1].recv(4096)
        return connections

    connections = use_up_descriptors()
    drill.wait("90 % of the descriptors are in use", lambda: used_fraction() > 0.9)
    check_leaking_client_is_listed(drill, node.client_port)

    for connection in connections:
        connection.close()
    drill.wait("the descriptors are free", lambda: used_fraction() < 0.1)

    drill.skip_command("ulimit -Hn N", "prlimit sets the limit")
    # The soft limit is low, because the node must raise it to the hard limit at startup.
    cluster.command_prefixes[node] = [
        "prlimit",
        f"--nofile={OPEN_FILES_LIMIT}:{2 * OPEN_FILES_LIMIT}",
    ]
    cluster.restart(node)
    use_up_descriptors()
    drill.check(used_fraction() < 0.5, "a higher hard limit has not helped")
    drill.wait_until_healthy(voters=1)
