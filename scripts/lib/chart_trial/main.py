"""The command line: builds what the scenarios need, and starts a Kubernetes cluster for each
address family (IPv4 or IPv6).
"""

import shutil
from functools import partial

from kube import programs
from launcher import arguments, binaries, namespaces
from launcher.processes import (
    ROOT,
    Failure,
    temporary_folder,
)
from launcher.verdict import exit_code

from . import images, inside
from .scenarios import SCENARIOS
from .trial import RESULTS_FOLDER


def main(description: str) -> int:
    scenario_list = "".join(
        f"\n  {name:12} {scenario.run.__doc__}" for name, scenario in SCENARIOS.items()
    )
    parser = arguments.parser(description, f"scenarios:{scenario_list}")
    parser.add_argument("names", nargs="*", metavar="SCENARIO", type=arguments.one_of(SCENARIOS))

    names = list(dict.fromkeys(parser.parse_args().names or SCENARIOS))
    return exit_code(partial(_run, names))


def _run(names: list[str]) -> int:
    namespaces.require_root("this needs root, for network namespaces and the owners of volumes")
    for program in ["docker", "ip", "iptables-legacy"]:
        if not shutil.which(program):
            raise Failure(f"{program} is missing")
    python_command = namespaces.python_command(namespaces.NETWORK_AND_MOUNTS)
    for name in names:
        shutil.rmtree(RESULTS_FOLDER / name, ignore_errors=True)

    # These programs are built or fetched now, because the namespaces have no outside network.
    for install in [programs.kubernetes, programs.helm, programs.coredns, programs.network_plugins]:
        install()
    program_paths = {"QUORATE_BINARY": binaries.quorate()}
    if "archive" in names:
        program_paths["MINIO"] = binaries.minio()

    images.build(images.CURRENT_TAG, ROOT, program_paths["QUORATE_BINARY"])
    if "upgrade" in names:
        with temporary_folder("release") as source_tree:
            images.export_earlier_release(source_tree)
            _title, earlier_program = binaries.baseline_build(images.EARLIER_RELEASE)
            images.build(images.EARLIER_TAG, source_tree, earlier_program)

    for family in dict.fromkeys(SCENARIOS[name].family for name in names):
        inside.run_in_namespaces(
            python_command,
            [name for name in names if SCENARIOS[name].family == family],
            program_paths,
        )

    verdicts = {name: _read_verdict(name) for name in names}
    print("".join(f"\n{name:12} {verdict}" for name, verdict in verdicts.items()))
    return 0 if all(verdict.startswith("PASSED") for verdict in verdicts.values()) else 1


def _read_verdict(name: str) -> str:
    file = RESULTS_FOLDER / name / "verdict.txt"
    if not file.exists():
        return "FAILED: it did not run to its end"
    return file.read_text().partition("\n")[0]
