"""Registers a machine, and starts and ends the pods that Kubernetes gives it.

A machine is a Kubernetes node. The word node is reserved for the nodes of Quorate.
"""

import os
import subprocess
import threading
from pathlib import Path

from kube.control_plane import ControlPlane
from launcher.load import Workers
from launcher.processes import Failure, Processes

from ..network import Network
from .api import ApiClient
from .docker import DOCKER, docker
from .pod import Pod, PodContext

MACHINE_NAME = "machine"
# `resourceVersion=0` reads from the API server's cache, which never returns to an older state.
ASSIGNED_PODS_PATH = f"pods?resourceVersion=0&fieldSelector=spec.nodeName={MACHINE_NAME}"
POLL_SECONDS = 0.3


class Machine:
    def __init__(
        self, control_plane: ControlPlane, network: Network, processes: Processes, logs: Path
    ) -> None:
        """Container logs are written below `logs`, in one folder per Kubernetes namespace."""
        self._label = f"quorate-chart-trial={os.getpid()}"
        self._control_plane = control_plane
        self._workers = Workers()
        self._processes = processes
        docker_run_prefix = [
            "run",
            "--detach",
            "--pull=never",
            "--no-healthcheck",
            "--log-driver=json-file",
            f"--label={self._label}",
        ]
        self._context = PodContext(
            ApiClient(control_plane),
            network,
            docker_run_prefix,
            processes.folder / "pods",
            logs,
            self._workers.spawn,
        )
        self._pods_and_threads: dict[str, tuple[Pod, threading.Thread]] = {}

    def start(self) -> None:
        resources = {"cpu": "64", "memory": "256Gi", "pods": "1000"}
        status = {
            "capacity": resources,
            "allocatable": resources,
            "conditions": [{"type": "Ready", "status": "True"}],
        }
        addresses = {
            "addresses": [
                {"type": "InternalIP", "address": self._context.network.family.host_address}
            ]
        }
        metadata = {"name": MACHINE_NAME, "labels": {"kubernetes.io/hostname": MACHINE_NAME}}
        self._control_plane.create(
            "/api/v1/nodes", {"metadata": metadata, "status": status | addresses}
        )

        self._context.network.start_proxy_and_dns(self._control_plane.kubeconfig, MACHINE_NAME)
        self._processes.checks.append(self._check_workers)
        self._processes.cleanups.append(self._remove_containers)
        self._workers.repeat(POLL_SECONDS, self._sync_pods)

    def container_id(self, namespace: str, name: str, container: str) -> str:
        pods = [pod for pod in self._pods_of(namespace) if pod.name == name]
        return pods[-1].containers[container].id

    def running_log(self, namespace: str, name: str, container: str) -> str:
        """The standard output of a container in the latest such pod; empty unless it is running."""
        pods = [pod for pod in self._pods_of(namespace) if pod.name == name]
        started = pods[-1].containers.get(container)
        return docker("logs", started.id) if started and not started.has_exited() else ""

    def container_restarts(self, namespace: str) -> list[str]:
        """Describes each restart of a container that had exited or failed a probe.

        This includes pods that have been deleted since.
        """
        return [restart for pod in self._pods_of(namespace) for restart in pod.restarts]

    def has_running_pods(self) -> bool:
        return any(thread.is_alive() for _, thread in list(self._pods_and_threads.values()))

    def _pods_of(self, namespace: str) -> list[Pod]:
        return [
            pod for pod, _ in list(self._pods_and_threads.values()) if pod.namespace == namespace
        ]

    def _sync_pods(self) -> None:
        assigned_pods = {
            pod["metadata"]["uid"]: pod
            for pod in self._context.api.get(ASSIGNED_PODS_PATH)["items"]
        }
        for uid in assigned_pods.keys() - self._pods_and_threads.keys():
            pod = Pod(assigned_pods[uid], self._context)
            self._pods_and_threads[uid] = pod, self._workers.spawn(pod.run)

        for uid, (pod, _) in self._pods_and_threads.items():
            # A pod that is no longer listed was deleted by force, and gets no grace period. A
            # listed pod has a grace period only once it is being deleted.
            grace_seconds = (
                assigned_pods[uid]["metadata"].get("deletionGracePeriodSeconds")
                if uid in assigned_pods
                else 0
            )
            if grace_seconds is not None:
                pod.request_termination(grace_seconds)

    def _check_workers(self) -> None:
        if self._workers.errors:
            raise Failure(f"cannot run a pod: {self._workers.errors[0]!r}")

    def _remove_containers(self) -> None:
        self._workers.stopping.set()
        for pod, _ in list(self._pods_and_threads.values()):
            pod.request_termination(grace_seconds=0)

        # This repeats, because a pod that was starting may create another container.
        while containers := docker(
            "ps", "--all", "--quiet", f"--filter=label={self._label}"
        ).split():
            subprocess.run([DOCKER, "rm", "--force", *containers], capture_output=True, check=False)
