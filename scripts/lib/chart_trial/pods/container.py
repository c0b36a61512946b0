"""One start of a container: its command, its probes and its preStop hook."""

import math
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from launcher.client import Client
from launcher.processes import Failure

from .docker import DOCKER, docker
from .variables import expand

# The time that a container gets after its preStop hook, even if the grace period is over.
GRACE_SECONDS_MIN = 2


def docker_run_arguments(
    spec: Any, variables: dict[str, str], volumes: dict[str, str]
) -> list[str]:
    """The arguments of `docker run` for a container: its flags, its image and its command.

    `volumes` maps names to paths on the host. The path of a read-only volume ends with `:ro`.
    """
    security = spec["securityContext"]
    flags = [
        f"--user={security['runAsUser']}:{security['runAsGroup']}",
        f"--read-only={security['readOnlyRootFilesystem']}",
    ]
    flags += [
        f"--security-opt=no-new-privileges={not security['allowPrivilegeEscalation']}".lower()
    ]
    flags += [f"--cap-drop={name}" for name in security["capabilities"]["drop"]]
    flags += [f"--env={name}={value}" for name, value in variables.items()]
    if memory := spec["resources"].get("limits", {}).get("memory"):
        # Docker writes the units Mi and Gi as M and G.
        flags.append(f"--memory={memory.removesuffix('i')}")

    for mount in spec.get("volumeMounts", []):
        if mount.get("subPath"):
            raise Failure(f"subPath is not implemented: {mount}")
        source = volumes[mount["name"]]
        is_read_only = mount.get("readOnly") or source.endswith(":ro")
        mode = "ro" if is_read_only else "rw"
        flags.append(f"--volume={source.removesuffix(':ro')}:{mount['mountPath']}:{mode}")

    command = [expand(word, variables) for word in spec.get("command", [])]
    arguments = [expand(word, variables) for word in spec.get("args", [])]
    return [
        *flags,
        *(f"--entrypoint={program}" for program in command[:1]),
        spec["image"],
        *command[1:],
        *arguments,
    ]


class Container:
    def __init__(self, spec: Any, container_id: str, address: str, log: Path) -> None:
        """Attaches to a running container, and copies its output to `log`."""
        self.id = container_id
        self.is_ready = False
        # The kind of probe whose failure requires a restart, or None while there is none.
        self.failed_probe: str | None = None
        self._spec = spec
        self._address = address
        self._ended = threading.Event()

        with log.open("ab") as file:
            self._docker_logs = subprocess.Popen(
                [DOCKER, "logs", "--follow", "--timestamps", self.id], stdout=file, stderr=file
            )
        self._docker_wait = subprocess.Popen([DOCKER, "wait", self.id], stdout=subprocess.PIPE)

    def has_exited(self) -> bool:
        return self._docker_wait.poll() is not None

    def start_probes(self, spawn: Callable[[Callable[[], None]], object]) -> None:
        """Runs the startup probe until it succeeds, and then the liveness and readiness probes.

        `spawn` runs a function in a new thread.
        """

        def run_startup_then_readiness() -> None:
            for has_succeeded in self._probe_results("startupProbe"):
                if has_succeeded:
                    break
                self.failed_probe = "startupProbe"
            spawn(run_liveness)
            for has_succeeded in self._probe_results("readinessProbe"):
                self.is_ready = has_succeeded

        def run_liveness() -> None:
            if not all(self._probe_results("livenessProbe")):
                self.failed_probe = "livenessProbe"

        spawn(run_startup_then_readiness)

    def stop(self, grace_seconds: float) -> None:
        """Runs the preStop hook, sends SIGTERM, and sends SIGKILL when the grace period is over."""
        deadline = time.monotonic() + grace_seconds
        if hook := self._spec.get("lifecycle", {}).get("preStop"):
            self._exec_succeeds(hook["exec"]["command"], grace_seconds)

        seconds_left = max(GRACE_SECONDS_MIN, math.ceil(deadline - time.monotonic()))
        docker("stop", "-t", str(seconds_left), self.id)

    def wait_and_remove(self) -> int:
        """Waits until the container exits, removes it, and returns its exit code."""
        output, _ = self._docker_wait.communicate()
        code = int(output)
        self.is_ready = False
        self._ended.set()
        self._docker_logs.wait()
        docker("rm", self.id)
        return code

    def _probe_results(self, kind: str) -> Iterator[bool]:
        """Runs a probe periodically, until the container is removed.

        Yields True for each success, and False for each failure once `failureThreshold` is reached.
        If the container has no such probe, yields a single True.
        """
        probe, consecutive_failures = self._spec.get(kind), 0
        if not probe:
            yield True
            return

        delay_seconds = probe.get("initialDelaySeconds", 0)
        while not self._ended.wait(delay_seconds):
            began = time.monotonic()
            consecutive_failures = 0 if self._probe_succeeds(probe) else consecutive_failures + 1
            if consecutive_failures == 0 or consecutive_failures >= probe["failureThreshold"]:
                yield consecutive_failures == 0
            delay_seconds = max(0, began + probe["periodSeconds"] - time.monotonic())

    def _probe_succeeds(self, probe: Any) -> bool:
        if "exec" in probe:
            return self._exec_succeeds(probe["exec"]["command"], probe["timeoutSeconds"])

        request = probe["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self._spec["ports"]}
        no_tls = None
        client = Client(ports[request["port"]], no_tls, probe["timeoutSeconds"], self._address)
        return client.call_once("GET", request["path"]).is_ok

    def _exec_succeeds(self, command: list[str], seconds_max: float) -> bool:
        try:
            completed = subprocess.run(
                [DOCKER, "exec", self.id, *command],
                capture_output=True,
                timeout=seconds_max,
                check=False,
            )
            return completed.returncode == 0
        except subprocess.TimeoutExpired:
            return False
