"""A release of the chart: Helm's commands, its pods, and what its nodes report."""

import json
import ssl
from base64 import b64decode
from collections.abc import Callable
from pathlib import Path
from typing import Any

from kube.manifests import CHART
from launcher.client import Response
from launcher.processes import log_progress

from .gateway import PORT, Gateway
from .images import REPOSITORY
from .namespace import POLL_SECONDS, Namespace

Values = dict[str, Any]


def extra_env_vars(**values: str) -> Values:
    return {"extraEnvVars": [{"name": name, "value": value} for name, value in values.items()]}


class Release:
    def __init__(self, namespace: Namespace, name: str, values: Values) -> None:
        """The name must contain `quorate`, so that the chart uses it unchanged for its objects."""
        self.name = name
        # The image with the tag `today` is built from this source tree.
        self.values: Values = {"image": {"repository": REPOSITORY, "tag": "today"}} | values
        self.chart = CHART
        self.files: list[Path] = []
        self.tls: ssl.SSLContext | None = None
        self._namespace = namespace
        self._labels = f"app.kubernetes.io/instance={name},app.kubernetes.io/component=kv-node"
        self._domain = f"{namespace.name}.svc.cluster.local"

    @property
    def size(self) -> int:
        return int(self.values.get("replicaCount", 3))

    @property
    def pod_names(self) -> list[str]:
        return [f"{self.name}-{number}" for number in range(self.size)]

    @property
    def password(self) -> str:
        secret = self.values.get("auth", {}).get("rbac", {}).get("existingSecret", self.name)
        return b64decode(
            self._namespace.get(f"secrets/{secret}")["data"]["etcd-root-password"]
        ).decode()

    @property
    def url(self) -> str:
        return f"http{'s' if self.tls else ''}://{self.name}.{self._domain}:{PORT}"

    def apply(self, changes: Values | None = None) -> None:
        """Installs or upgrades it, and does not wait."""
        self.values |= changes or {}
        file = self._namespace.folder / f"{self.name}.json"
        file.write_text(json.dumps(self.values))
        self._namespace.helm(
            "upgrade",
            "--install",
            self.name,
            self.chart,
            *(f"--values={values}" for values in [*self.files, file]),
        )

    def service_client(self, suffix: str = "", *, is_anonymous: bool = False) -> Gateway:
        return Gateway(
            f"{self.name}{suffix}.{self._domain}", self.tls, None if is_anonymous else self.password
        )

    def pod_client(self, pod: str) -> Gateway:
        return Gateway(f"{pod}.{self.name}-headless.{self._domain}", self.tls, self.password)

    def pods(self) -> list[Any]:
        return self._namespace.pods(self._labels)

    def uids(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.pods()}

    def quorate(self, *arguments: str) -> str:
        """Runs the command line in the first pod, as the chart's notes advise."""
        return self._namespace.execute(
            f"{self.name}-0", "quorate", *arguments, f"--user=root:{self.password}"
        )

    def wait_until_ready(self, old_uids: set[str] | None = None) -> None:
        """Waits for exactly its pods, of which none may have a UID in `old_uids`."""
        shown = ""

        def is_ready() -> bool:
            nonlocal shown
            states = {
                pod["metadata"]["name"]: _state(pod, old_uids or set()) for pod in self.pods()
            }
            line = ", ".join(f"{name} {state}" for name, state in states.items()) or "no pods"
            if line != shown:
                shown = line
                log_progress(f"    {line}")
            return states == dict.fromkeys(self.pod_names, "ready")

        # The timeout is per pod, because in a rolling update each may have to wait until cached DNS
        # answers expire.
        self._namespace.processes.wait_until(
            f"{self.name} has {self.size} ready pods",
            is_ready,
            POLL_SECONDS,
            120 * max(self.size, 2),
        )

    def wait_for(
        self, what: str, ask: Callable[[], Response], is_true: Callable[[Any], object] = bool
    ) -> Any:
        """Asks until the answer meets a condition, and returns it."""
        return self._namespace.processes.poll(
            what,
            ask,
            lambda response: response.is_ok and is_true(response.json()),
            POLL_SECONDS,
            explain=lambda response: (
                f"; the last response was {response.status} {response.text[:3000]}"
            ),
        ).json()

    def wait_for_status(self, field: str, what: str, is_true: Callable[[Any], object]) -> Any:
        """Waits until a field of the cluster status meets a condition, and returns the field."""
        service = self.service_client()
        status = self.wait_for(
            f"{self.name} {what}",
            lambda: service.get("/v1/cluster"),
            lambda report: report.get(field) and is_true(report[field]),
        )
        return status[field]

    def wait_for_members(self) -> dict[str, str]:
        """Waits until the members are exactly the pods, and all vote. Returns their IDs."""

        def are_the_pods(answer: Any) -> bool:
            members = [
                (member.get("name", ""), "isLearner" in member) for member in answer["members"]
            ]
            return sorted(members) == voters

        voters, service = [(name, False) for name in self.pod_names], self.service_client()
        listed = self.wait_for(
            f"the members are {self.pod_names}, and vote",
            lambda: service.call("cluster/member/list", {}),
            are_the_pods,
        )
        return {member["name"]: member["ID"] for member in listed["members"]}


def is_ready(pod: Any) -> bool:
    return any(
        condition["type"] == "Ready" and condition["status"] == "True"
        for condition in pod["status"].get("conditions", [])
    )


def _state(pod: Any, old_uids: set[str]) -> str:
    if "deletionTimestamp" in pod["metadata"]:
        return "ending"
    if pod["metadata"]["uid"] in old_uids:
        return "old"
    return "ready" if is_ready(pod) else "starting"
