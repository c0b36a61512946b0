"""The command line: builds what the scenarios need, and starts a Kubernetes for each family of addresses."""

import argparse
import os
import shutil
import sys

from kube import programs
from launcher import binaries
from launcher.processes import (
    ROOT,
    Failure,
    exit_on_signals,
    output_of,
    temporary_folder,
)

from . import images, inside
from .scenarios import SCENARIOS
from .trial import RESULTS


def main(description: str) -> int:
    names = _parse(description)
    exit_on_signals()
    try:
        _run(names)
    except (Failure, OSError) as failure:
        print(f"FAILED: {failure}", file=sys.stderr)
        return 1
    verdicts = {name: _verdict(name) for name in names}
    print("".join(f"\n{name:12} {verdict}" for name, verdict in verdicts.items()))
    return 0 if all(verdict.startswith("PASSED") for verdict in verdicts.values()) else 1


def _parse(description: str) -> list[str]:
    listed = "".join(f"\n  {name:12} {scenario.run.__doc__}" for name, scenario in SCENARIOS.items())
    parser = argparse.ArgumentParser(
        description=description, epilog=f"scenarios:{listed}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="SCENARIO")
    names: list[str] = parser.parse_args().names
    for name in names:
        if name not in SCENARIOS:
            parser.error(f"{name!r} is none of {', '.join(SCENARIOS)}")
    return list(dict.fromkeys(names or SCENARIOS))


def _run(names: list[str]) -> None:
    if os.geteuid() != 0:
        raise Failure("this needs root, for network namespaces and the owners of volumes")
    for program in ["docker", "ip", "iptables-legacy"]:
        if not shutil.which(program):
            raise Failure(f"{program} is missing")
    output_of([*inside.UNSHARE, "true"])
    for name in names:
        shutil.rmtree(RESULTS / name, ignore_errors=True)
    # Building or fetching them needs the machine's network.
    for install in [programs.kubernetes, programs.helm, programs.coredns, programs.network_plugins]:
        install()
    found = {"QUORATE_BINARY": binaries.quorate(), **({"MINIO": binaries.minio()} if "archive" in names else {})}
    images.build("today", ROOT, found["QUORATE_BINARY"])
    if "upgrade" in names:
        with temporary_folder("release") as tree:
            images.export_earlier(tree)
            images.build("earlier", tree, binaries.against(images.EARLIER_RELEASE)[1])
    for family in dict.fromkeys(SCENARIOS[name].family for name in names):
        inside.run([name for name in names if SCENARIOS[name].family == family], found)


def _verdict(name: str) -> str:
    file = RESULTS / name / "verdict.txt"
    return file.read_text().partition("\n")[0] if file.exists() else "FAILED: it did not run to its end"
