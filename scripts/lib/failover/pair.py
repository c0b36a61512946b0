"""A primary, its standby and their archive: the steps and the checks that the drills share.

A drill is a test scenario, such as a promotion or a restore, and a `Site` is one cluster. The
ledger records the acknowledged writes, each of which creates one item: a key, a lease or a role.
"""

import itertools
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

from launcher.minio import Minio
from launcher.processes import Failure

from .commands import CommandResult, Commands
from .ledger import Contents, Ledger, Write, find_holes, find_missing, key_writes, last_revision
from .load import Load
from .site import TIMEOUT_SECONDS, Site, StatusSection

DIFFERENCES_SHOWN = 5
RETRY_SECONDS = 1


def require_none(what: str, differences: list[str]) -> None:
    if differences:
        heading = f"{what} ({len(differences)} in all):"
        raise Failure("\n  ".join([heading, *differences[:DIFFERENCES_SHOWN]]))


def require_ok(what: str, outcome: CommandResult) -> None:
    if not outcome.is_ok:
        raise Failure(f"{what} has failed: {outcome.text}")


class Pair:
    def __init__(
        self,
        commands: Commands,
        minio: Minio,
        size: int,
        follows_archive: bool,
        ledger: Ledger,
        random: Random,
    ) -> None:
        self.commands = commands
        self.processes = commands.processes
        self.minio = minio
        self.follows_archive = follows_archive
        self.ledger = ledger

        self.primary = Site("east", size, commands)
        self.standby = Site("west", size, commands)
        # A third cluster, on which an operator practices a restore while the others keep running.
        self.practice = Site("practice", 1, commands)
        self.load = Load([self.primary, self.standby], ledger, random)
        # The node on which `check_restore` inspects the archive. It runs without --archive, so it
        # leaves the archive unchanged.
        self._probe = Site("probe", 1, commands)

        self._paths = (f"archive-{number}" for number in itertools.count(1))
        self._path = ""
        # The writes that the standby and the archive both had at the last `check_replication`.
        self._replicated_writes: list[Write] = []
        self.processes.checks.append(self.load.check)

    @property
    def url(self) -> str:
        return self.minio.url(self._path)

    def timeline_folder(self, timeline: int) -> Path:
        """The folder of a timeline: the part of the archive that one cluster has written."""
        return self.minio.folder(f"{self._path}/{timeline:04}")

    def create_clusters(self) -> None:
        """Sets up two new clusters, with a new archive."""
        for site in (self.primary, self.standby):
            site.wipe()
            self.load.wait_for_responses(site)
        self.ledger.clear()

        self._path = next(self._paths)
        self.primary.flags = {"archive": self.url}
        self.primary.launch()
        self.wait_for_writes()

        self.rebuild_standby()
        self.check_replication()

    def swap_roles(self) -> None:
        self.primary, self.standby = self.standby, self.primary

    def start_standby(self) -> None:
        self.standby.flags = {
            "archive": self.url,
            "standby-of": self.url if self.follows_archive else self.primary.endpoints,
        }
        self.standby.launch()

    def rebuild_standby(self) -> None:
        self.standby.wipe()
        self.start_standby()

    def wait_for_writes(self, count: int = 10) -> None:
        """Waits until the primary has acknowledged so many more keys."""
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
        """Checks the primary's contents, and that the standby and the archive keep up with it."""
        self.minio.wait_until_resumed()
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
        # The status is the leader's, and the other nodes may be behind it.
        return self.standby.keys(self.standby.leader())

    def require_contents(self, who: str, writes: list[Write], found: Contents) -> None:
        require_none(f"{who} has wrong items", self.ledger.differences(writes, found))

    def verify_archive(self) -> CommandResult:
        return self.commands.run(
            "archive", "verify", self.url, "--against-cluster", *self.primary.client_flags()
        )

    def check_restore(self, writes: list[Write], may_ask_for_timeline: bool = False) -> None:
        """Restores the newest point on a node of its own, which must then have these keys.

        With `may_ask_for_timeline`, the check also passes if the restore refuses to choose between
        two timelines.
        """
        outcome = self._probe.restore(self.url)
        if not outcome.is_ok and may_ask_for_timeline and "--timeline" in outcome.text:
            return
        require_ok("`snapshot restore`", outcome)

        self._probe.launch()
        found = self._probe.keys()
        self._probe.wipe()
        self.require_contents("a restore from the archive", key_writes(writes), found)

    def retry_check(self, seconds: float, since: float, check: Callable[[], None]) -> None:
        """Repeats a check until it passes.

        The last attempt begins at the deadline, so a slow machine does not shorten the time.
        """
        while True:
            left = since + seconds - time.monotonic()
            try:
                return check()
            except Failure as failure:
                if left <= 0:
                    raise Failure(f"after {seconds} s, {failure}") from None
            self.processes.sleep(RETRY_SECONDS)

    def force_promotion(self, site: Site) -> None:
        outcome = self.commands.finish(site.begin_promotion("--force", "--yes"))
        require_ok(f"`standby promote --force` on {site.name}", outcome)

    def take_over_by_force(self, archived: int) -> None:
        """Promotes the standby of a primary that is down, and discards what that may lose.

        `archived` is the last revision that the primary's status reported as archived.
        """
        self.minio.wait_until_resumed()
        writes = self.ledger.writes()
        keys_before = self.standby_keys()
        self.force_promotion(self.standby)
        self.swap_roles()

        found = self.primary.contents()
        name = self.primary.name
        lost_keys = [item for item, revision in keys_before.items() if found.get(item) != revision]
        require_none(f"{name} has lost keys that it had", lost_keys)
        require_none(
            f"{name} has lost writes of earlier drills",
            find_missing(self._replicated_writes, found),
        )
        if self.follows_archive:
            archived_writes = [write for write in key_writes(writes) if write.revision <= archived]
            require_none(f"{name} lacks archived keys", find_missing(archived_writes, found))
        require_none(
            f"the keys of {name} are no prefix of the old primary's", find_holes(writes, found)
        )

        lost_writes = [write for write in writes if write.item not in found]
        self.ledger.discard(lost_writes, "a forced promotion had lost it")


Drill = Callable[[Pair, Random], str]
DRILLS: dict[str, Drill] = {}


def drill(run: Drill) -> Drill:
    """Registers a drill under the name of its function.

    What a seed chooses depends on the order of registration.
    """
    DRILLS[run.__name__.replace("_", "-")] = run
    return run
