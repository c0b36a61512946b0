"""The independent generator: a program that sends loads with the crate etcd-client."""

from pathlib import Path

from launcher.processes import stdout_of

from .command_line import print_progress

WORKLOADS = ("put", "range", "update")


def generator() -> Path:
    """Builds the program if necessary."""
    print_progress("building the generator")
    return Path(stdout_of([Path(__file__).with_name("generator") / "install"]))


def can_send(load: str) -> bool:
    """`load` contains arguments of `quorate bench`."""
    return load.startswith(WORKLOADS) and "--rate" not in load.split()
