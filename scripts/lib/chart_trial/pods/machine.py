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
from .api import Api
from .docker import DOCKER, docker
from .pod import Pod, PodContext

NAME = "machine"
# `resourceVersion=0` reads from the API server's cache, which never returns to an older state.
PODS = f"pods?resourceVersion=0&fieldSelector=spec.nodeName={NAME}"
POLL_SECONDS = 0.3


class Machine:
    def __init__(
        self, plane: ControlPlane, network: Network, processes: Processes, logs: Path
    ) -> None:
        """Logs go to the folder of their namespace in `logs`."""
        self._label = f"quorate-chart-trial={os.getpid()}"
        self._plane = plane
        self._workers = Workers()
        self._processes = processes
        run = [
            "run",
            "--detach",
            "--pull=never",
            "--no-healthcheck",
            "--log-driver=json-file",
            f"--label={self._label}",
        ]
        self._context = PodContext(
            Api(plane), network, run, processes.folder / "pods", logs, self._workers.spawn
        )
        self._pods: dict[str, tuple[Pod, threading.Thread]] = {}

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
        metadata = {"name": NAME, "labels": {"kubernetes.io/hostname": NAME}}
        self._plane.create("/api/v1/nodes", {"metadata": metadata, "status": status | addresses})

        self._context.network.start_proxy_and_dns(self._plane.kubeconfig, NAME)
        self._processes.checks.append(self._check)
        self._processes.cleanups.append(self._remove_containers)
        self._workers.repeat(POLL_SECONDS, self._sync_pods)

    def container_id(self, namespace: str, name: str, container: str) -> str:
        pods = [pod for pod in self._pods_of(namespace) if pod.name == name]
        return pods[-1].containers[container].id

    def container_restarts(self, namespace: str) -> list[str]:
        """The containers that have ended by themselves or failed a probe, even if their pods are
        gone.
        """
        return [restart for pod in self._pods_of(namespace) for restart in pod.restarts]

    def runs_pods(self) -> bool:
        return any(thread.is_alive() for _, thread in list(self._pods.values()))

    def _pods_of(self, namespace: str) -> list[Pod]:
        return [pod for pod, _ in list(self._pods.values()) if pod.namespace == namespace]

    def _sync_pods(self) -> None:
        listed = {pod["metadata"]["uid"]: pod for pod in self._context.api.get(PODS)["items"]}
        for uid in listed.keys() - self._pods.keys():
            pod = Pod(listed[uid], self._context)
            self._pods[uid] = pod, self._workers.spawn(pod.run)

        for uid, (pod, _) in self._pods.items():
            # A pod that is no longer listed was deleted by force, and gets no grace period. A
            # listed pod has a grace period only once it is being deleted.
            grace_seconds = (
                listed[uid]["metadata"].get("deletionGracePeriodSeconds") if uid in listed else 0
            )
            if grace_seconds is not None:
                pod.end(grace_seconds)

    def _check(self) -> None:
        if self._workers.errors:
            raise Failure(f"cannot run a pod: {self._workers.errors[0]!r}")

    def _remove_containers(self) -> None:
        self._workers.stopping.set()
        for pod, _ in list(self._pods.values()):
            pod.end(0)

        # This repeats, because a pod that was starting may create another container.
        while containers := docker(
            "ps", "--all", "--quiet", f"--filter=label={self._label}"
        ).split():
            subprocess.run([DOCKER, "rm", "--force", *containers], capture_output=True, check=False)
