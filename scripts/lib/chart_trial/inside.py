"""Starts Kubernetes on Quorate in Linux network and mount namespaces, and runs scenarios in it.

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
from .trial import RESULTS_FOLDER, Trial


def run_in_namespaces(
    python_command: list[str], scenario_names: list[str], program_paths: dict[str, Path]
) -> None:
    """Runs scenarios in a child process, in new network and mount namespaces.

    `python_command` is the command that starts Python in them. The scenarios must all have the same
    address family. `program_paths` maps environment variables, such as MINIO, to programs.
    """
    variables = {name: str(path) for name, path in program_paths.items()}
    variables["PYTHONPATH"] = str(ROOT / "scripts/lib")

    child_code = "import sys; from chart_trial.inside import main; main(sys.argv[1:])"
    child = subprocess.Popen(
        [*python_command, "-c", child_code, *scenario_names], env=os.environ | variables
    )
    try:
        child.wait()
    finally:
        child.terminate()
        child.wait()


def main(scenario_names: list[str]) -> None:
    """The entry point of the child process of `run_in_namespaces`.

    Nothing else may call it, because it reconfigures the network of its namespace.
    """
    sys.exit(exit_code(partial(_run_scenarios, scenario_names)))


def _run_scenarios(scenario_names: list[str]) -> None:
    family = SCENARIOS[scenario_names[0]].family
    with processes_with_kept_logs(f"chart-trial/kubernetes-ipv{family.version}") as processes:
        network = Network(family, processes)
        control_plane = _start_kubernetes(network, processes)
        machine = Machine(control_plane, network, processes, RESULTS_FOLDER)
        machine.start()

        for name in scenario_names:
            log_progress(f"{name}: {SCENARIOS[name].run.__doc__}")
            kubernetes_namespace = Namespace(name, control_plane, machine, processes)
            Trial(kubernetes_namespace, family).run(SCENARIOS[name].run)


def _start_kubernetes(network: Network, processes: Processes) -> ControlPlane:
    family = network.family
    log_progress(
        f"starting Kubernetes {programs.KUBERNETES_VERSION} with IPv{family.version}, on Quorate"
    )
    network.create()
    # The section `etcd` of kubeadm's configuration.
    etcd_config: dict[str, object] = {}
    kubeadm = Kubeadm(
        programs.kubernetes(), processes.folder, processes.reserve_port(), etcd_config
    )
    kubeadm.write_files()

    # With one node, a busy machine causes no elections. Faults in a store of three nodes are tested
    # by scripts/kubernetes instead.
    kind = StoreKind("quorate", "Quorate", [str(binaries.quorate()), "node"], etcd_config)
    urls = Store(kind, kubeadm, processes, size=1).start_for_api_server()

    control_plane = ControlPlane(kubeadm, processes)
    control_plane.start(
        urls,
        {"advertise-address": family.host_address, "service-cluster-ip-range": family.service_cidr},
    )
    return control_plane
