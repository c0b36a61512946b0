"""The servers of a whole system, with TLS and users, and how an operator replaces their programs.

A `Site` is one cluster. The procedures are those of docs/operating/upgrading.md and standby.md.
"""

import signal
from collections.abc import Callable
from typing import Any

from failover.commands import Commands
from launcher.certificates import node_tls_flags, server_tls_flags
from launcher.client import Client
from launcher.minio import Minio
from launcher.node import CALL_SECONDS_MAX, Credentials, Flags, Node, flag_arguments
from launcher.processes import HOST, Failure, Process, Processes, log_progress, output_of
from launcher.site import Site

from .builds import Build
from .clients import Session, password_of
from .ledger import KEY_PREFIX

NODE_COUNT = 3
WEB_APP_COUNT = 2
STATUS_POLL_SECONDS = 0.5
# All servers share one machine, on which the defaults would take a slow server for a failed one.
NODE_TIMING: Flags = {"heartbeat-interval": 500, "election-timeout": 5000}
BALANCER_TIMING: Flags = {"check-interval": "2s", "check-timeout": "2s"}
HOLD_BACK_VARIABLE = "QUORATE_COMPATIBLE_WITH"
# The user of the load, and the prefix of its keys that have a TTL.
LOAD_USER = "load"
LEASED_PREFIX = "leased/"
# Each user has a role of the same name.
PERMISSIONS = {
    "balancer": [("read", "services/webapp/")],
    "webapp": [("readwrite", "names/"), ("readwrite", "services/webapp/")],
    LOAD_USER: [("readwrite", KEY_PREFIX), ("readwrite", LEASED_PREFIX)],
}

Status = dict[str, Any]


class System:
    def __init__(self, processes: Processes, minio: Minio, build: Build) -> None:
        """Starts nothing. `build` is the one with which the system is created."""
        self.processes = processes
        self.archive_url = minio.url("archive")
        self._environment = minio.environment()
        # The operator's command line, whose program is also that of the balancer and web apps.
        self.commands = Commands(build.program, processes, self._environment)

        self._certs = processes.folder / "certs"
        output_of([build.program, "certs", self._certs, f"--host={HOST}"])
        self._root = Credentials.from_folder(self._certs, "user-root")
        # This certificate has no common name, so it identifies no user.
        self.anonymous = Credentials.from_folder(self._certs, "client")

        self.primary = self.create_site("east", NODE_COUNT)
        self.standby = self.create_site("west", NODE_COUNT)
        self.primary.flags["archive"] = self.archive_url
        self.standby.flags |= {
            "archive": self.archive_url,
            "standby-of": self.primary.endpoints,
            **{f"standby-{flag}": file for flag, file in self._root.flags.items()},
        }

        self._balancer = processes.add("balancer")
        self.store_port = processes.reserve_port()
        self.web_port = processes.reserve_port()
        self._stats_port = processes.reserve_port()
        self._web_app_ports = {
            processes.add(f"web{number + 1}"): processes.reserve_port()
            for number in range(WEB_APP_COUNT)
        }

    def create_site(self, name: str, size: int) -> Site:
        """Its nodes will run the same build as the command line."""
        site = Site(self.processes, ["node"], [f"{name}{number + 1}" for number in range(size)])
        site.flags = NODE_TIMING | node_tls_flags(self._certs)

        for node in site.nodes:
            node.credentials = self._root
            node.process.env = self._environment
            site.command_prefixes[node] = [str(self.commands.program)]
        return site

    def start(self) -> None:
        self.primary.start_all()
        self._enable_authentication()

        self.standby.start_all_without_waiting()
        self.restart_frontend()

    def run(self, *words: str) -> None:
        """Runs a command that must succeed."""
        result = self.commands.run(*words)
        if not result.is_ok:
            raise Failure(f"`quorate {' '.join(words[:2])}` has failed: {result.text}")

    def root_session(self, node: Node) -> Session:
        return Session(node.client_port, self._root.context)

    def session(self, port: int, user: str | None = None) -> Session:
        return Session(port, self.anonymous.context, user)

    def login_flags(self, user: str) -> list[str]:
        """The flags with which a program reaches the store through the balancer."""
        return flag_arguments(
            {
                "endpoints": f"https://{HOST}:{self.store_port}",
                "user": f"{user}:{password_of(user)}",
                **self.anonymous.flags,
            }
        )

    def wait_for_status(
        self, site: Site, description: str, is_expected: Callable[[Status], object]
    ) -> None:
        self.processes.poll(
            description,
            lambda: self.commands.status(site.client_flags()),
            lambda status: status and is_expected(status),
            STATUS_POLL_SECONDS,
            explain=lambda status: f"; the status is {status}",
        )

    def replace_node(self, site: Site, node: Node, build: Build, held_at: str | None) -> None:
        """Restarts a node with `build`, which keeps to the formats of the release `held_at`."""
        release = build.release
        log_progress(f"  {node.name} gets {release}")
        site.stop(node)
        if node.process.exit_code != 0:
            raise Failure(f"{node.name} has stopped with the code {node.process.exit_code}")

        site.command_prefixes[node] = [str(build.program)]
        node.process.env = self._environment | ({HOLD_BACK_VARIABLE: held_at} if held_at else {})
        site.start_node(node)
        assert node.probe_port
        self._wait_until_ready(node.name, node.probe_port, "/readyz?exclude=standby")

        self.wait_for_status(
            site,
            f"all members are healthy, and {node.name} runs {release}",
            lambda status: healthy_releases(status).get(node.name) == release,
        )

    def restart_frontend(self) -> None:
        """Starts the balancer and the web apps, one at a time, with the command line's build."""
        self._restart(self._balancer, ["balancer", *flag_arguments(self._balancer_flags())])
        self._wait_until_ready(self._balancer.name, self._stats_port, "/readyz")

        for web_app, port in self._web_app_ports.items():
            flags = {
                "listen": f"{HOST}:{port}",
                "advertise": f"http://{HOST}:{port}",
                "host-name": web_app.name,
            }
            self._restart(web_app, ["web", *flag_arguments(flags), *self.login_flags("webapp")])
            self._wait_until_ready(web_app.name, port, "/readyz")

    def promote_standby(self) -> None:
        self.run("standby", "promote", *self.standby.client_flags())
        self.primary, self.standby = self.standby, self.primary
        self.restart_frontend()

    def _enable_authentication(self) -> None:
        for words in commands_to_enable_authentication():
            self.run(*words, *self.primary.client_flags())

    def _balancer_flags(self) -> Flags:
        return {
            **BALANCER_TIMING,
            **server_tls_flags(self._certs),
            "listen-client": f"{HOST}:{self.store_port}",
            "listen-http": f"{HOST}:{self.web_port}",
            "listen-stats": f"{HOST}:{self._stats_port}",
            "seed": self.primary.endpoints,
            "web-service": "webapp",
            "user": f"balancer:{password_of('balancer')}",
            **{f"backend-{flag}": file for flag, file in self.anonymous.flags.items()},
        }

    def _restart(self, process: Process, arguments: list[str]) -> None:
        process.may_exit = True
        process.send(signal.SIGTERM)
        self.processes.wait_until(f"{process.name} has stopped", process.has_exited)

        process.command = [str(self.commands.program), *arguments]
        process.env = self._environment
        process.start()

    def _wait_until_ready(self, name: str, port: int, path: str) -> None:
        client = Client(port, tls=None, timeout_seconds=CALL_SECONDS_MAX)
        self.processes.wait_until(f"{name} is ready", lambda: client.call_once("GET", path).is_ok)


def commands_to_enable_authentication() -> list[list[str]]:
    """Creates root and the users of `PERMISSIONS`."""
    commands = [
        ["user", "add", "root", "--no-password"],
        ["user", "grant-role", "root", "root"],
    ]
    for user, permissions in PERMISSIONS.items():
        commands.append(["role", "add", user])
        for access, prefix in permissions:
            commands.append(["role", "grant-permission", user, access, prefix, "--prefix"])
        commands.append(["user", "add", f"{user}:{password_of(user)}"])
        commands.append(["user", "grant-role", user, user])
    return [*commands, ["auth", "enable"]]


def healthy_releases(status: Status) -> dict[str, str]:
    """The release of each member, or nothing unless all are healthy voters."""
    members = status["members"]
    is_healthy = all(member["health"] == "healthy" and member["node"] for member in members)
    if not is_healthy or status["voters"] != NODE_COUNT:
        return {}
    return {member["name"]: member["node"]["version"] for member in members}
