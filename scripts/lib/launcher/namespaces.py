"""Runs a script in Linux namespaces of its own, so that its mounts and routes end with it."""

import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from .processes import Failure, output_of

# Set to the ID of the process that has entered its namespaces.
ENTERED_VARIABLE = "DRILL_UNSHARED"
NETWORK_AND_MOUNTS = ["--net", "--mount"]


def require_root(error_message: str) -> None:
    if os.geteuid() != 0:
        raise Failure(error_message)


def python_command(unshare_flags: list[str]) -> list[str]:
    """The command that starts Python in new namespaces."""
    # Tries unshare first. If it failed only after replacing this script, its exit code 1 would be
    # taken for a violated guarantee.
    output_of(["unshare", *unshare_flags, "true"])
    return ["unshare", *unshare_flags, sys.executable, "-B"]


def enter(unshare_flags: list[str], find_programs: Callable[[], Mapping[str, Path]] = dict) -> None:
    """Restarts this script in new namespaces, and returns when the restarted script gets here.

    `find_programs` runs before the restart, while builds and downloads still have a network. It
    returns the paths of programs, by the environment variable that passes each to the new script.
    """
    if os.environ.get(ENTERED_VARIABLE) != str(os.getpid()):
        variables = {name: str(path) for name, path in find_programs().items()}
        variables[ENTERED_VARIABLE] = str(os.getpid())
        os.execvpe("unshare", [*python_command(unshare_flags), *sys.argv], os.environ | variables)
