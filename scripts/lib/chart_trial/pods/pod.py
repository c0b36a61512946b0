"""The life of one pod: its namespaces, its init containers in turn, the others side by side, and
its status.
"""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from launcher.processes import Failure

from ..network import Network
from . import variables, volumes
from .api import ApiClient
from .container import Container, docker_run_arguments
from .docker import docker

POLL_SECONDS = 0.1
RESTART_DELAY_SECONDS = 10


@dataclass(frozen=True)
class PodContext:
    """What all pods of a Kubernetes node share."""

    api: ApiClient
    network: Network
    # The first arguments of `docker` for each container: `run`, and flags such as the label by
    # which the cleanup finds it.
    docker_run_prefix: list[str]
    folder: Path
    logs: Path
    spawn: Callable[[Callable[[], None]], threading.Thread]


class Pod:
    def __init__(self, pod: Any, context: PodContext) -> None:
        self.namespace = pod["metadata"]["namespace"]
        self.name = pod["metadata"]["name"]
        self._uid = pod["metadata"]["uid"]
        self.containers: dict[str, Container] = {}
        self.restarts: list[str] = []
        self._manifest = pod
        self._context = context
        self._api_path = f"namespaces/{self.namespace}/pods/{self.name}"
        self._folder = context.folder / self._uid
        self._termination_requested = threading.Event()
        self._grace_seconds = pod["spec"]["terminationGracePeriodSeconds"]
        self._exit_codes: dict[str, int] = {}
        self._last_reported_status: object = None
        self._address = ""
        self._volumes: dict[str, str] = {}
        self._shared_flags: list[str] = []

    def request_termination(self, grace_seconds: int) -> None:
        if not self._termination_requested.is_set():
            self._grace_seconds = grace_seconds
            self._termination_requested.set()

    def run(self) -> None:
        spec, sandbox = self._manifest["spec"], self._create_sandbox()
        self._report_status("Pending")
        for container in spec.get("initContainers", []):
            self._keep_running(container, until_success=True)

        threads = [
            self._context.spawn(partial(self._keep_running, container))
            for container in spec["containers"]
        ]
        while any(thread.is_alive() for thread in threads):
            containers = [
                self.containers.get(container["name"]) for container in spec["containers"]
            ]
            self._report_status(
                "Running",
                is_ready=all(container and container.is_ready for container in containers),
            )
            time.sleep(POLL_SECONDS)

        docker("rm", "--force", sandbox)
        self._report_status("Failed" if any(self._exit_codes.values()) else "Succeeded")

        # Like a kubelet, this removes the pod's object once its deletion has been requested.
        self._termination_requested.wait()
        self._send_change(
            "DELETE", self._api_path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self._uid}}
        )

    def _create_sandbox(self) -> str:
        """Prepares the volumes and the network, and returns the ID of the sandbox container.

        The sandbox holds the pod's network namespace. It runs `sleep` in the pod's own image, so no
        pause image is needed.
        """
        spec, network = self._manifest["spec"], self._context.network
        self._folder.mkdir(parents=True)
        for volume in spec.get("volumes", []):
            suffix = ":ro" if volume.get("persistentVolumeClaim", {}).get("readOnly") else ""
            path = volumes.prepare(volume, self._manifest, self._folder, self._context.api)
            self._volumes[volume["name"]] = f"{path}{suffix}"

        arguments = [
            "--network=none",
            f"--hostname={spec.get('hostname', self.name)}",
            "--sysctl=net.ipv6.conf.all.disable_ipv6=0",
        ]
        arguments += [
            "--sysctl=net.ipv6.conf.default.accept_dad=0",
            "--entrypoint=sleep",
            spec["containers"][0]["image"],
            "infinity",
        ]
        sandbox = docker(*self._context.docker_run_prefix, *arguments)
        pid = int(docker("inspect", "--format={{.State.Pid}}", sandbox))
        self._address = network.attach_container(sandbox, pid)

        files = volumes.write_resolver_files(
            self._manifest, self._address, network.family.host_address, self._folder
        )
        self._shared_flags = [
            f"--network=container:{sandbox}",
            f"--group-add={spec['securityContext']['fsGroup']}",
        ]
        self._shared_flags += [f"--volume={file}:{target}:ro" for file, target in files.items()]
        return sandbox

    def _keep_running(self, spec: Any, until_success: bool = False) -> None:
        """Runs a container, and restarts it when it exits or fails a probe, until the pod ends.

        With `until_success`, as for init containers, exit code 0 also ends the restarts.
        """
        name, delay_seconds = spec["name"], 0
        while not self._termination_requested.wait(delay_seconds):
            container = self.containers[name] = self._start_container(spec)
            container.start_probes(self._context.spawn)
            while not container.has_exited() and not container.failed_probe:
                if self._termination_requested.wait(POLL_SECONDS):
                    break

            failed_probe = container.failed_probe
            if not container.has_exited():
                container.stop(self._grace_seconds)
            code = self._exit_codes[name] = container.wait_and_remove()

            if (
                self._termination_requested.is_set()
                or self._manifest["spec"]["restartPolicy"] == "Never"
                or (until_success and code == 0)
            ):
                return
            reason = failed_probe or f"exit code {code}"
            self.restarts.append(f"{name} of {self.name}, after {reason}")
            delay_seconds = RESTART_DELAY_SECONDS

    def _start_container(self, spec: Any) -> Container:
        context = self._context
        env = variables.environment(
            spec,
            self._manifest,
            self._address,
            lambda path: context.api.get(f"namespaces/{self.namespace}/{path}"),
        )
        container_id = docker(
            *context.docker_run_prefix,
            *self._shared_flags,
            *docker_run_arguments(spec, env, self._volumes),
        )
        log = context.logs / self.namespace / f"{self.name}.{spec['name']}.log"
        return Container(spec, container_id, self._address, log)

    def _report_status(self, phase: str, is_ready: bool = False) -> None:
        if (phase, is_ready) != self._last_reported_status:
            self._last_reported_status = (phase, is_ready)
            ready = {
                "type": "Ready",
                "status": str(is_ready),
                "lastTransitionTime": time.strftime("%FT%TZ", time.gmtime()),
            }
            status = {
                "phase": phase,
                "podIP": self._address,
                "podIPs": [{"ip": self._address}],
                "conditions": [ready],
            }
            self._send_change(
                "PATCH",
                f"{self._api_path}/status",
                {"metadata": {"uid": self._uid}, "status": status},
            )

    def _send_change(self, method: str, path: str, body: object) -> None:
        """Sends a request about this pod, and ignores the errors that say that it is gone.

        If a new pod already has the same name, the API server rejects the UID in the request.
        """
        response = self._context.api.call(method, path, body)
        is_gone = response.status in (404, 409) or "metadata.uid" in response.text
        if not response.is_ok and not is_gone:
            raise Failure(f"{method} {path}: {response}")
