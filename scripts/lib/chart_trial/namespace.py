"""The Kubernetes namespace of a scenario: its volumes, its pods, and kubectl and Helm in it.

The `Machine` is the only Kubernetes node, and runs the pods in Docker in place of a kubelet.
"""

from itertools import count
from pathlib import Path
from typing import Any

from kube import programs
from kube.control_plane import ControlPlane
from launcher.processes import Failure, Processes

from .pods.docker import DOCKER
from .pods.machine import Machine

POLL_SECONDS = 0.5
# More than a Helm release needs at once, because the volume of a deleted claim is not reused.
VOLUME_COUNT = 10


class Namespace:
    def __init__(
        self, name: str, control_plane: ControlPlane, machine: Machine, processes: Processes
    ) -> None:
        self.machine = machine
        self.name = name
        self.processes = processes
        self.folder = processes.folder / name
        self._control_plane = control_plane
        self._command_numbers = count()

    def create(self) -> None:
        self._control_plane.create_namespace(self.name)
        any_node_affinity = {
            "required": {
                "nodeSelectorTerms": [
                    {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
                ]
            }
        }

        for number in range(VOLUME_COUNT):
            # Like a new disk, the volume belongs to root and has a lost+found folder.
            path = self.folder / f"volume-{number}"
            (path / "lost+found").mkdir(mode=0o700, parents=True)
            self._control_plane.create_volume(
                f"{self.name}-{number}",
                {"local": {"path": str(path)}, "nodeAffinity": any_node_affinity},
            )

    def delete(self) -> None:
        self.kubectl("delete", "namespace", self.name, "--wait=false")
        self.processes.wait_until(
            f"{self.name} has no pods",
            lambda: not self.pods() and not self.machine.has_running_pods(),
            POLL_SECONDS,
        )

    def get(self, path: str, group: str = "/api/v1") -> Any:
        return self._control_plane.get(f"{group}/namespaces/{self.name}/{path}")

    def pods(self, labels: str = "") -> list[Any]:
        return list(self.get(f"pods?labelSelector={labels}")["items"])

    def kubectl(self, *arguments: str | Path) -> str:
        return self.run(programs.kubernetes() / "kubectl", f"--namespace={self.name}", *arguments)

    def helm(self, *arguments: str | Path) -> str:
        return self.run(programs.helm(), f"--namespace={self.name}", *arguments)

    def run(self, *command: str | Path, **env: str) -> str:
        """Runs a program that must succeed, and returns its output.

        The other processes of the run are still supervised while it waits.
        """
        name = f"{self.name}/command-{next(self._command_numbers)}"
        process = self.processes.start(
            name,
            *command,
            KUBECONFIG=str(self._control_plane.kubeconfig),
            HOME=str(self.folder),
            **env,
        )
        process.may_exit = True
        command_line = " ".join(map(str, command))
        self.processes.wait_until(f"{command_line} ends", process.has_exited)

        output = process.log.read_text(errors="replace")
        if process.exit_code != 0:
            raise Failure(f"{command_line} failed:\n{output}")
        return output

    def exec_in_pod(self, pod: str, *command: str) -> str:
        """Runs a command in the pod's `quorate` container, like `kubectl exec`."""
        return self.run(
            DOCKER, "exec", self.machine.container_id(self.name, pod, "quorate"), *command
        )
