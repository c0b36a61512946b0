"""Starts Kubernetes on Quorate in a namespace for network and mounts, and runs scenarios in it.

A `Trial` is one run of a scenario. The `Machine` is the only Kubernetes node, and runs the pods in
Docker in place of a kubelet.
"""

import os
import subprocess
import sys
from functools import partial
from pathlib import Path

from kube import programs
from kube.control_plane import ControlPlane
from kube.kubeadm import Kubeadm
from kube.logs import processes_with_kept_logs
from kube.store import Store, StoreKind
from launcher import binaries
from launcher.processes import ROOT, Processes, log_progress
from launcher.verdict import exit_code

from .namespace import Namespace
from .network import Network
from .pods.machine import Machine
from .scenarios import SCENARIOS
from .trial import RESULTS, Trial


def run(python: list[str], names: list[str], program_paths: dict[str, Path]) -> None:
    """Runs scenarios in a child process, in new network and mount namespaces.

    `python` is the command that starts Python in them. The scenarios must all have the same address
    family. `program_paths` maps environment variables, such as MINIO, to programs.
    """
    variables = {name: str(path) for name, path in program_paths.items()}
    variables["PYTHONPATH"] = str(ROOT / "scripts/lib")

    call = "import sys; from chart_trial.inside import main; main(sys.argv[1:])"
    child = subprocess.Popen([*python, "-c", call, *names], env=os.environ | variables)
    try:
        child.wait()
    finally:
        child.terminate()
        child.wait()


def main(names: list[str]) -> None:
    """The entry point of the child process of `run`.

    Nothing else may call it, because it reconfigures the network of its namespace.
    """
    sys.exit(exit_code(partial(_run_scenarios, names)))


def _run_scenarios(names: list[str]) -> None:
    family = SCENARIOS[names[0]].family
    with processes_with_kept_logs(f"chart-trial/kubernetes-ipv{family.version}") as processes:
        network = Network(family, processes)
        plane = _start_kubernetes(network, processes)
        machine = Machine(plane, network, processes, RESULTS)
        machine.start()

        for name in names:
            log_progress(f"{name}: {SCENARIOS[name].run.__doc__}")
            Trial(Namespace(name, plane, machine, processes), family).run(SCENARIOS[name].run)


def _start_kubernetes(network: Network, processes: Processes) -> ControlPlane:
    family = network.family
    log_progress(
        f"starting Kubernetes {programs.KUBERNETES_VERSION} with IPv{family.version}, on Quorate"
    )
    network.create()
    kubeadm = Kubeadm(programs.kubernetes(), processes.folder, processes.reserve_port(), {})
    kubeadm.write_files()

    # With one node, a busy machine causes no elections. scripts/kubernetes breaks a store of three.
    kind = StoreKind("quorate", "Quorate", [str(binaries.quorate()), "node"], {})
    urls = Store(kind, kubeadm, processes, size=1).start_for_api_server()

    plane = ControlPlane(kubeadm, processes)
    plane.start(
        urls,
        {"advertise-address": family.host_address, "service-cluster-ip-range": family.services},
    )
    return plane
