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
from .api import Api
from .container import Container, options
from .docker import docker

POLL_SECONDS = 0.1
RESTART_SECONDS = 10


@dataclass(frozen=True)
class PodContext:
    """What all pods of a Kubernetes node share."""

    api: Api
    network: Network
    # The first arguments of `docker` for each container: `run`, and flags such as the label by
    # which the cleanup finds it.
    run: list[str]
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
        self._pod = pod
        self._context = context
        self._path = f"namespaces/{self.namespace}/pods/{self.name}"
        self._folder = context.folder / self._uid
        self._ending = threading.Event()
        self._grace_seconds = pod["spec"]["terminationGracePeriodSeconds"]
        self._exit_codes: dict[str, int] = {}
        self._reported: object = None
        self._address = ""
        self._volumes: dict[str, str] = {}
        self._shared_flags: list[str] = []

    def end(self, grace_seconds: int) -> None:
        if not self._ending.is_set():
            self._grace_seconds = grace_seconds
            self._ending.set()

    def run(self) -> None:
        spec, sandbox = self._pod["spec"], self._create_sandbox()
        self._report("Pending")
        for container in spec.get("initContainers", []):
            self._keep_running(container, until_success=True)

        threads = [
            self._context.spawn(partial(self._keep_running, container))
            for container in spec["containers"]
        ]
        while any(thread.is_alive() for thread in threads):
            running = [self.containers.get(container["name"]) for container in spec["containers"]]
            self._report(
                "Running", is_ready=all(container and container.is_ready for container in running)
            )
            time.sleep(POLL_SECONDS)

        docker("rm", "--force", sandbox)
        self._report("Failed" if any(self._exit_codes.values()) else "Succeeded")

        self._ending.wait()
        self._change(
            "DELETE", self._path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self._uid}}
        )

    def _create_sandbox(self) -> str:
        """Returns the container that holds the network namespace.

        It runs `sleep` in the pod's own image, so no pause image is needed.
        """
        spec, network = self._pod["spec"], self._context.network
        self._folder.mkdir(parents=True)
        for volume in spec.get("volumes", []):
            suffix = ":ro" if volume.get("persistentVolumeClaim", {}).get("readOnly") else ""
            path = volumes.prepare(volume, self._pod, self._folder, self._context.api)
            self._volumes[volume["name"]] = f"{path}{suffix}"

        words = [
            "--network=none",
            f"--hostname={spec.get('hostname', self.name)}",
            "--sysctl=net.ipv6.conf.all.disable_ipv6=0",
        ]
        words += [
            "--sysctl=net.ipv6.conf.default.accept_dad=0",
            "--entrypoint=sleep",
            spec["containers"][0]["image"],
            "infinity",
        ]
        sandbox = docker(*self._context.run, *words)
        pid = int(docker("inspect", "--format={{.State.Pid}}", sandbox))
        self._address = network.connect(sandbox, pid)

        files = volumes.write_resolver_files(
            self._pod, self._address, network.family.host_address, self._folder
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
        name, pause = spec["name"], 0
        while not self._ending.wait(pause):
            container = self.containers[name] = self._start(spec)
            container.start_probes(self._context.spawn)
            while not (
                container.has_exited() or container.failed_probe or self._ending.wait(POLL_SECONDS)
            ):
                pass

            reason = container.failed_probe
            if not container.has_exited():
                container.stop(self._grace_seconds)
            code = self._exit_codes[name] = container.remove()

            if (
                self._ending.is_set()
                or self._pod["spec"]["restartPolicy"] == "Never"
                or (until_success and code == 0)
            ):
                return
            self.restarts.append(f"{name} of {self.name}, after {reason or f'exit code {code}'}")
            pause = RESTART_SECONDS

    def _start(self, spec: Any) -> Container:
        context = self._context
        env = variables.environment(
            spec,
            self._pod,
            self._address,
            lambda path: context.api.get(f"namespaces/{self.namespace}/{path}"),
        )
        container_id = docker(*context.run, *self._shared_flags, *options(spec, env, self._volumes))
        log = context.logs / self.namespace / f"{self.name}.{spec['name']}.log"
        return Container(spec, container_id, self._address, log)

    def _report(self, phase: str, is_ready: bool = False) -> None:
        if (phase, is_ready) != self._reported:
            self._reported = (phase, is_ready)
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
            self._change(
                "PATCH", f"{self._path}/status", {"metadata": {"uid": self._uid}, "status": status}
            )

    def _change(self, method: str, path: str, body: object) -> None:
        """Sends a request about this pod, and ignores the errors that say that it is gone.

        If a successor already has its name, the API server rejects the UID in the request.
        """
        response = self._context.api.call(method, path, body)
        if (
            not response.is_ok
            and response.status not in (404, 409)
            and "metadata.uid" not in response.text
        ):
            raise Failure(f"{method} {path}: {response}")
