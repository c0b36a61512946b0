"""A primary, its standby and their archive: the steps and the checks that the drills share.

A drill is a test scenario, such as a promotion or a restore, and a `Site` is one cluster. The
ledger records the acknowledged writes, each of which creates one item: a key, a lease or a role.
"""

import itertools
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

from launcher.applications import UNDO_WARNING, Applications
from launcher.minio import Minio
from launcher.processes import Failure

from .commands import CommandResult, Commands
from .ledger import Contents, Ledger, Write, find_holes, find_missing, key_writes, last_revision
from .load import Load
from .site import TIMEOUT_SECONDS, Site, StatusSection

DIFFERENCES_SHOWN = 5
RETRY_SECONDS = 1


def require_no_differences(what: str, differences: list[str]) -> None:
    if differences:
        heading = f"{what} ({len(differences)} in all):"
        raise Failure("\n  ".join([heading, *differences[:DIFFERENCES_SHOWN]]))


def require_ok(what: str, result: CommandResult) -> None:
    if not result.is_ok:
        raise Failure(f"{what} has failed: {result.text}")


class ClusterPair:
    def __init__(
        self,
        commands: Commands,
        minio: Minio,
        size: int,
        standby_follows_archive: bool,
        ledger: Ledger,
        random: Random,
    ) -> None:
        self.commands = commands
        self.processes = commands.processes
        self.minio = minio
        self.standby_follows_archive = standby_follows_archive
        self.ledger = ledger

        self.primary = Site("east", size, commands)
        self.standby = Site("west", size, commands)
        # A third cluster, on which an operator practices a restore while the others keep running.
        self.practice_site = Site("practice", size=1, commands=commands)
        self.load = Load([self.primary, self.standby], ledger, random)
        # The node on which `check_restore` inspects the archive. It runs without --archive, so it
        # leaves the archive unchanged.
        self._restore_target = Site("probe", size=1, commands=commands)

        self._archive_paths = (f"archive-{number}" for number in itertools.count(1))
        self._archive_path = ""
        # The writes that the standby and the archive both had at the last `check_replication`.
        self._replicated_writes: list[Write] = []
        self._applications: Applications | None = None
        # Whether a command has warned that it discards the history, since the last check.
        self._may_lose_history = False
        self.processes.checks.append(self.load.check)

    @property
    def archive_url(self) -> str:
        return self.minio.url(self._archive_path)

    def timeline_folder(self, timeline: int) -> Path:
        """The folder of a timeline: the part of the archive that one cluster has written."""
        return self.minio.folder(f"{self._archive_path}/{timeline:04}")

    def create_clusters(self) -> None:
        """Sets up two new clusters, with a new archive and new applications."""
        if self._applications:
            self._applications.stop()
        for site in (self.primary, self.standby):
            site.wipe()
            self.load.wait_for_pending_response(site)
        self.ledger.clear()

        self._archive_path = next(self._archive_paths)
        self.primary.flags = {"archive": self.archive_url}
        self.primary.start_all_without_waiting()
        self.wait_for_writes()
        self._applications = Applications(self.processes, lambda: self.primary.nodes)

        self.rebuild_standby()
        self.check_replication()

    def swap_roles(self) -> None:
        self.primary, self.standby = self.standby, self.primary

    def start_standby(self) -> None:
        self.standby.flags = {
            "archive": self.archive_url,
            "standby-of": self.archive_url
            if self.standby_follows_archive
            else self.primary.endpoints,
        }
        self.standby.start_all_without_waiting()

    def rebuild_standby(self) -> None:
        self.standby.wipe()
        self.start_standby()

    def wait_for_writes(self, count: int = 10) -> None:
        """Waits until the primary has acknowledged `count` more keys."""
        name, since = self.primary.name, time.monotonic()
        self.processes.wait_until(
            f"{name} accepts writes",
            lambda: len(key_writes(self.ledger.writes(name, since))) >= count,
            seconds_max=TIMEOUT_SECONDS,
        )

    def wait_for_archive(self, writes: list[Write]) -> StatusSection:
        """Waits until the archive has a full backup and these writes, and returns its status."""
        revision = last_revision(writes)
        return self.primary.wait_for_status(
            "archive",
            f"has revision {revision} in the archive",
            lambda archive: (
                archive.get("backup_unix_ms") and (archive.get("revision") or 0) >= revision
            ),
        )

    def wait_for_standby(self, writes: list[Write]) -> None:
        revision = last_revision(writes)
        self.standby.wait_for_status(
            "standby",
            f"follows at revision {revision}",
            lambda standby: (
                standby["state"] == "following"
                and not standby.get("error")
                and standby["revision"] >= revision
            ),
        )

    def check_replication(self) -> None:
        """Checks the primary's contents and applications, and that the standby and the archive keep
        up with it.
        """
        # A drill may have suspended MinIO, which stores the archive, for a while.
        self.minio.wait_until_resumed()
        if self._applications:
            self._applications.check(self._may_lose_history)
        self._may_lose_history = False

        # These writes follow those of the applications, which are therefore awaited too.
        self.wait_for_writes()
        writes = self.ledger.writes()
        self.require_contents(f"the primary {self.primary.name}", writes, self.primary.contents())

        self.wait_for_archive(writes)
        self.wait_for_standby(writes)
        self.check_standby(writes)
        require_ok("`archive verify`", self.verify_archive())
        self._replicated_writes = writes

    def check_standby(self, writes: list[Write]) -> None:
        self.require_contents(
            f"the standby {self.standby.name}", key_writes(writes), self.standby_keys()
        )

    def standby_keys(self) -> Contents:
        # `wait_for_standby` waits only for the leader, so the other nodes may still be behind.
        return self.standby.keys(self.standby.leader())

    def require_contents(self, description: str, writes: list[Write], found: Contents) -> None:
        require_no_differences(
            f"{description} has wrong items", self.ledger.differences(writes, found)
        )

    def verify_archive(self) -> CommandResult:
        return self.commands.run(
            "archive", "verify", self.archive_url, *self.primary.client_flags()
        )

    def check_restore(self, writes: list[Write], may_ask_for_timeline: bool = False) -> None:
        """Restores the archive's latest state on a separate node, which must then have these keys.

        With `may_ask_for_timeline`, the check also passes if the restore refuses to choose between
        two timelines.
        """
        result = self._restore_target.restore(self.archive_url)
        if not result.is_ok and may_ask_for_timeline and "--timeline" in result.text:
            return
        require_ok("`snapshot restore`", result)

        self._restore_target.start_all_without_waiting()
        found = self._restore_target.keys()
        self._restore_target.wipe()
        self.require_contents("a restore from the archive", key_writes(writes), found)

    def retry_check(self, seconds: float, since: float, check: Callable[[], None]) -> None:
        """Repeats a check until it passes, or until `seconds` after the time `since`.

        The last attempt begins at the deadline, so a slow machine does not shorten the time.
        """
        while True:
            seconds_left = since + seconds - time.monotonic()
            try:
                return check()
            except Failure as failure:
                if seconds_left <= 0:
                    raise Failure(f"after {seconds} s, {failure}") from None
            self.processes.sleep(RETRY_SECONDS)

    def force_promotion(self, site: Site) -> None:
        result = self.commands.wait_for_result(site.start_promotion("--force", "--yes"))
        require_ok(f"`standby promote --force` on {site.name}", result)
        self._may_lose_history |= bool(UNDO_WARNING.search(result.text))

    def take_over_by_force(self, archived_revision: int) -> None:
        """Promotes the standby of a primary that is down, and discards the writes that this loses.

        `archived_revision` is the last revision that the primary's status reported as archived.
        """
        self.minio.wait_until_resumed()
        writes = self.ledger.writes()
        keys_before = self.standby_keys()
        self.force_promotion(self.standby)
        self.swap_roles()

        # The new primary must have its own earlier keys, the writes of earlier drills, and the
        # archived keys if it followed the archive. It may lack only the most recent writes.
        found = self.primary.contents()
        name = self.primary.name
        lost_keys = [item for item, revision in keys_before.items() if found.get(item) != revision]
        require_no_differences(f"{name} has lost keys that it had", lost_keys)
        require_no_differences(
            f"{name} has lost writes of earlier drills",
            find_missing(self._replicated_writes, found),
        )
        if self.standby_follows_archive:
            archived_writes = [
                write for write in key_writes(writes) if write.revision <= archived_revision
            ]
            require_no_differences(
                f"{name} lacks archived keys", find_missing(archived_writes, found)
            )
        require_no_differences(
            f"the keys of {name} are no prefix of the old primary's", find_holes(writes, found)
        )

        lost_writes = [write for write in writes if write.item not in found]
        self.ledger.discard(lost_writes, "a forced promotion had lost it")


# A drill returns a summary of what it has done.
Drill = Callable[[ClusterPair, Random], str]
DRILLS: dict[str, Drill] = {}


def drill(run: Drill) -> Drill:
    """Registers a drill under the name of its function.

    What a seed chooses depends on the order of registration.
    """
    DRILLS[run.__name__.replace("_", "-")] = run
    return run
