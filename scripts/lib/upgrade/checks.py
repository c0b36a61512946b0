"""The guarantees that must hold after each stage. The load keeps running while they are checked."""

from http import HTTPStatus

from launcher.client import to_base64
from launcher.node import flag_arguments
from launcher.verdict import Violation

from .clients import Session
from .ledger import (
    KEY_PREFIX,
    Keys,
    copy_differences,
    event_differences,
    expected_events,
    require_none,
)
from .load import FORBIDDEN_KEY, Load, Watch
from .system import LOAD_USER, Status, System


class Checks:
    def __init__(self, system: System, load: Load) -> None:
        self._system = system
        self._processes = system.processes
        self._load = load
        # It has no --archive, so it leaves the archive unchanged.
        self._restore_target = system.create_site("restored", size=1)

    def check_all(self, watch: Watch) -> None:
        revision, keys = self.check_primary()
        self.check_watch(watch, keys)
        self.check_standby(revision, keys)
        self.check_archive(revision, keys)

    def check_primary(self) -> tuple[int, Keys]:
        """Checks keys, names, TTLs and permissions. Returns a revision, and its keys."""
        self._load.wait_for_writes()
        ledger = self._load.ledger.copy()
        nodes = self._system.primary.nodes
        revision, keys = self._system.root_session(nodes[0]).read_keys(self._processes)
        require_none("the primary has wrong keys", ledger.key_differences(keys))
        if FORBIDDEN_KEY in keys:
            raise Violation(f"the user {LOAD_USER} has written a key without permission")

        for node in nodes[1:]:
            _, found = self._system.root_session(node).read_keys(self._processes, revision=revision)
            require_none(f"{node.name} differs from {nodes[0].name}", copy_differences(keys, found))

        self._check_names()
        self._load.refreshes.check_keys()
        for port in [self._system.store_port, *(node.client_port for node in nodes)]:
            self._check_permissions(port)
        return revision, keys

    def check_watch(self, watch: Watch, keys: Keys) -> None:
        expected = expected_events(keys)
        _, last_revision = expected[-1]
        received = self._processes.poll(
            f"the watch has revision {last_revision}",
            watch.events,
            lambda events: events and events[-1][1] >= last_revision,
        )
        require_none("the watch has wrong events", event_differences(expected, received))

    def check_standby(self, revision: int, keys: Keys) -> None:
        def has_revision(status: Status) -> bool:
            state = status.get("standby") or {}
            return state.get("state") == "following" and state["revision"] >= revision

        standby = self._system.standby
        self._system.wait_for_status(standby, f"the standby has revision {revision}", has_revision)

        # A standby serves only serializable reads, and its followers may still be behind.
        session = self._system.root_session(standby.leader())
        _, found = session.read_keys(self._processes, revision=revision, serializable=True)
        require_none("the standby differs from the primary", copy_differences(keys, found))

    def check_archive(self, revision: int, keys: Keys) -> None:
        def has_revision(status: Status) -> bool:
            state = status.get("archive") or {}
            return bool(state.get("backup_unix_ms")) and (state["revision"] or 0) >= revision

        system = self._system
        system.wait_for_status(system.primary, f"the archive has revision {revision}", has_revision)
        system.run("archive", "verify", system.archive_url, *system.primary.client_flags())

        found = self._restore_keys(revision)
        require_none("a restore differs from the primary", copy_differences(keys, found))

    def _restore_keys(self, revision: int) -> Keys:
        """Restores and reads the archive with the build that is currently installed."""
        site = self._restore_target
        (node,) = site.nodes
        flags = {
            "to": revision,
            "data-dir": node.data,
            "name": node.name,
            "initial-advertise-peer-urls": node.peer_url,
            "initial-cluster": f"{node.name}={node.peer_url}",
        }
        self._system.run("snapshot", "restore", self._system.archive_url, *flag_arguments(flags))

        site.command_prefixes[node] = [str(self._system.commands.program)]
        site.start_all()
        # The revision is named because the restored leases expire.
        _, keys = self._system.root_session(node).read_keys(self._processes, revision=revision)
        self._check_permissions(node.client_port)
        site.wipe()
        return keys

    def _check_names(self) -> None:
        ledger = self._load.ledger.copy()
        visitor = self._system.session(self._system.web_port)
        listed = visitor.list_names(self._processes)
        require_none("the web apps list wrong names", ledger.name_differences(listed))

        # The first name was registered with the earlier release.
        name = ledger.names[0]
        response = visitor.call_after_outage(self._processes, "POST", "/api/names", {"name": name})
        if response.status != HTTPStatus.CONFLICT:
            raise Violation(f"a second registration of {name} got the response {response}")

    def _check_permissions(self, port: int) -> None:
        restricted = self._system.session(port, LOAD_USER)
        anonymous = self._system.session(port)
        forbidden_key = {"key": to_base64(FORBIDDEN_KEY)}
        requests: list[tuple[Session, str, object, int]] = [
            (restricted, "kv/range", {"key": to_base64(KEY_PREFIX)}, HTTPStatus.OK),
            (restricted, "kv/range", forbidden_key, HTTPStatus.FORBIDDEN),
            (restricted, "kv/put", forbidden_key, HTTPStatus.FORBIDDEN),
            (restricted, "auth/role/add", {"name": "forbidden"}, HTTPStatus.FORBIDDEN),
            # This is etcd's status for a request without a user.
            (anonymous, "kv/range", forbidden_key, HTTPStatus.BAD_REQUEST),
        ]

        for session, method, body, status in requests:
            response = session.call_after_outage(self._processes, "POST", f"/v3/{method}", body)
            if response.status != status or response.is_failed_login:
                raise Violation(
                    f"{method} by {session.user or 'an anonymous client'} at port {port} "
                    f"got the response {response} instead of {status}"
                )
