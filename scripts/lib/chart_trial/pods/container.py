"""One start of a container: its command, its probes and its hook."""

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


def options(spec: Any, variables: dict[str, str], volumes: dict[str, str]) -> list[str]:
    """The arguments of `docker run` for a container: its flags, its image and its command.

    `volumes` maps names to paths on the host. The path of a read-only volume ends with `:ro`.
    """
    security = spec["securityContext"]
    words = [
        f"--user={security['runAsUser']}:{security['runAsGroup']}",
        f"--read-only={security['readOnlyRootFilesystem']}",
    ]
    words += [
        f"--security-opt=no-new-privileges={not security['allowPrivilegeEscalation']}".lower()
    ]
    words += [f"--cap-drop={name}" for name in security["capabilities"]["drop"]]
    words += [f"--env={name}={value}" for name, value in variables.items()]
    if memory := spec["resources"].get("limits", {}).get("memory"):
        words.append(f"--memory={memory.removesuffix('i')}")

    for mount in spec.get("volumeMounts", []):
        if mount.get("subPath"):
            raise Failure(f"subPath is not implemented: {mount}")
        source = volumes[mount["name"]]
        is_read_only = mount.get("readOnly") or source.endswith(":ro")
        mode = "ro" if is_read_only else "rw"
        words.append(f"--volume={source.removesuffix(':ro')}:{mount['mountPath']}:{mode}")

    command = [expand(word, variables) for word in spec.get("command", [])]
    arguments = [expand(word, variables) for word in spec.get("args", [])]
    return [
        *words,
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
            self._logs = subprocess.Popen(
                [DOCKER, "logs", "--follow", "--timestamps", self.id], stdout=file, stderr=file
            )
        self._waiting = subprocess.Popen([DOCKER, "wait", self.id], stdout=subprocess.PIPE)

    def has_exited(self) -> bool:
        return self._waiting.poll() is not None

    def start_probes(self, spawn: Callable[[Callable[[], None]], object]) -> None:
        """Runs the startup probe until it succeeds, and then the other two side by side."""

        def after_start() -> None:
            for result in self._probe_results("startupProbe"):
                if result:
                    break
                self.failed_probe = "startupProbe"
            spawn(liveness)
            for result in self._probe_results("readinessProbe"):
                self.is_ready = result

        def liveness() -> None:
            if not all(self._probe_results("livenessProbe")):
                self.failed_probe = "livenessProbe"

        spawn(after_start)

    def stop(self, grace_seconds: float) -> None:
        """Runs the hook, sends SIGTERM, and SIGKILL when the time is over."""
        deadline = time.monotonic() + grace_seconds
        if hook := self._spec.get("lifecycle", {}).get("preStop"):
            self._execute(hook["exec"]["command"], grace_seconds)

        seconds_left = max(GRACE_SECONDS_MIN, math.ceil(deadline - time.monotonic()))
        docker("stop", "-t", str(seconds_left), self.id)

    def remove(self) -> int:
        """Waits for its end, and returns the exit code."""
        code = int(self._waiting.communicate()[0])
        self.is_ready = False
        self._ended.set()
        self._logs.wait()
        docker("rm", self.id)
        return code

    def _probe_results(self, kind: str) -> Iterator[bool]:
        """Yields each success, and each failure from the threshold on.

        A probe that does not exist succeeds once.
        """
        probe, failures = self._spec.get(kind), 0
        if not probe:
            yield True
            return

        pause = probe.get("initialDelaySeconds", 0)
        while not self._ended.wait(pause):
            began = time.monotonic()
            failures = 0 if self._succeeds(probe) else failures + 1
            if failures == 0 or failures >= probe["failureThreshold"]:
                yield failures == 0
            pause = max(0, began + probe["periodSeconds"] - time.monotonic())

    def _succeeds(self, probe: Any) -> bool:
        if "exec" in probe:
            return self._execute(probe["exec"]["command"], probe["timeoutSeconds"])

        request = probe["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self._spec["ports"]}
        client = Client(ports[request["port"]], None, probe["timeoutSeconds"], self._address)
        return client.call_once("GET", request["path"]).is_ok

    def _execute(self, command: list[str], seconds_max: float) -> bool:
        try:
            done = subprocess.run(
                [DOCKER, "exec", self.id, *command],
                capture_output=True,
                timeout=seconds_max,
                check=False,
            )
            return done.returncode == 0
        except subprocess.TimeoutExpired:
            return False
