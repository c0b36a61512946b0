"""The steps of scripts/chaos/upgrade-compose."""

import argparse
import os
import secrets
from functools import partial
from pathlib import Path

from chart_trial import images
from launcher.processes import (
    HOST,
    ROOT,
    Failure,
    Processes,
    log_progress,
    output_of,
    stdout_of,
    temporary_processes,
)
from launcher.verdict import Report, Violation, run_to_verdict

from .builds import Build, find_builds, parse_arguments
from .clients import Session
from .history import history_differences, read_history, write_edits
from .ledger import KEY_PREFIX, Keys, Ledger, copy_differences, require_none
from .system import healthy_releases

WRITE_COUNT = 20
# The web apps announce themselves below this prefix, with keys that end with their containers.
ANNOUNCEMENT_PREFIX = "services/"


class Project:
    """One Compose project, whose volumes outlast its containers."""

    def __init__(self, processes: Processes, logs: Path) -> None:
        self._processes = processes
        self._logs = logs
        self._program = stdout_of([ROOT / "scripts/helpers/install-compose"])
        self._name = f"quorate-upgrade-{secrets.token_hex(4)}"
        # The folder with the Compose file that was started last.
        self._tree = ROOT

        self.store = Session(processes.reserve_port())
        self.web = Session(processes.reserve_port())
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("QUORATE_", "COMPOSE_"))
        }
        self._environment = inherited | {
            "QUORATE_BIND": HOST,
            "QUORATE_KV_PORT": str(self.store.port),
            "QUORATE_HTTP_PORT": str(self.web.port),
            "QUORATE_STATS_PORT": str(processes.reserve_port()),
        }

    def up(self, tree: Path, image_tag: str, release: str) -> None:
        """Starts the Compose file in `tree`, and waits until all members are healthy."""
        log_progress(f"starting {tree / 'docker-compose.yml'}")
        self._tree = tree
        self._environment["QUORATE_IMAGE"] = f"{images.REPOSITORY}:{image_tag}"
        self._run("up", "--detach", "--no-build", "--wait")

        def are_members_healthy() -> bool:
            response = self.store.call("GET", "/v1/cluster")
            return response.is_ok and set(healthy_releases(response.json()).values()) == {release}

        self._processes.wait_until(f"three healthy voters run {release}", are_members_healthy)
        self.web.call_after_outage(self._processes, "GET", "/api/names")

    def down(self, *flags: str) -> None:
        with (self._logs / "containers.log").open("a") as log:
            log.write(self._run("logs", "--no-color"))
        self._run("down", *flags)

    def _run(self, *words: str) -> str:
        location = [f"--project-name={self._name}", f"--project-directory={self._tree}"]
        # A developer's .env must not change the project.
        no_settings = f"--env-file={os.devnull}"
        return output_of([self._program, *location, no_settings, *words], self._environment)


def main(description: str) -> int:
    return run_to_verdict(partial(_run, parse_arguments(description)))


def _run(args: argparse.Namespace, report: Report) -> None:
    earlier, current = find_builds()
    out_folder = report.create_folder(args.out, "upgrade-compose")
    report.footer = [f"Files: {out_folder}"]

    with temporary_processes("upgrade") as processes:
        earlier_tree = processes.folder
        _export_earlier_files(earlier_tree)
        images.build(images.EARLIER_TAG, earlier_tree, earlier.program)
        images.build(images.CURRENT_TAG, ROOT, current.program)

        project = Project(processes, out_folder)
        try:
            project.up(earlier_tree, images.EARLIER_TAG, earlier.release)
            _upgrade(project, processes, current)
        finally:
            project.down("--volumes")


def _upgrade(project: Project, processes: Processes, current: Build) -> None:
    ledger = Ledger()
    _write(project, ledger, "earlier")
    write_edits(project.store)
    earlier_keys = _check(project, processes, ledger)
    revision, _ = project.store.read_keys(processes)
    earlier_history = read_history(project.store, processes, revision)
    # Revision 1 is the empty store, so it has no entry.
    if len(earlier_history.entries_by_revision) != revision - 1:
        raise Failure(f"the earlier release does not list all of its {revision} revisions")
    project.down()

    try:
        project.up(ROOT, images.CURRENT_TAG, current.release)
        keys = _check(project, processes, ledger)
        require_none("the keys have changed", copy_differences(earlier_keys, keys))

        _write(project, ledger, "current")
        _check(project, processes, ledger)

        history = read_history(project.store, processes, revision)
        require_none("the history has changed", history_differences(earlier_history, history))
        log_progress(f"all {revision} revisions of the earlier release are unchanged")
    except Failure as failure:
        raise Violation(f"on the volume of the earlier release, {failure}") from None


def _export_earlier_files(folder: Path) -> None:
    script = (
        'set -o pipefail; . scripts/lib/cluster.sh; git archive "$(revision_of "$1")" '
        "-- Dockerfile 'docker-compose*.yml' | tar -x -C \"$2\""
    )
    stdout_of(["bash", "-c", script, "bash", images.EARLIER_RELEASE, folder], ROOT)


def _write(project: Project, ledger: Ledger, label: str) -> None:
    """Nothing is restarted meanwhile, so every write must succeed."""
    for number in range(WRITE_COUNT):
        key = f"{KEY_PREFIX}{label}/{number}"
        ledger.keys[key] = int(project.store.put(key).json()["header"]["revision"])
        ledger.names.append(project.web.register(f"{label} {number}").json()["name"])


def _check(project: Project, processes: Processes, ledger: Ledger) -> Keys:
    """Checks the acknowledged keys and names. Returns all keys except the announcements."""
    _, keys = project.store.read_keys(processes)
    require_none("the store has wrong keys", ledger.key_differences(keys))
    listed = project.web.list_names(processes)
    require_none("the web apps list wrong names", ledger.name_differences(listed))

    return {key: found for key, found in keys.items() if not key.startswith(ANNOUNCEMENT_PREFIX)}
