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

from .gateway import PORT, GatewayClient
from .images import CURRENT_TAG, REPOSITORY
from .namespace import POLL_SECONDS, Namespace

# Helm values.
Values = dict[str, Any]
READY_SECONDS_PER_POD = 120


def extra_env_vars(**values: str) -> Values:
    return {"extraEnvVars": [{"name": name, "value": value} for name, value in values.items()]}


class Release:
    def __init__(self, namespace: Namespace, name: str, values: Values) -> None:
        """The name must contain `quorate`, so that the chart uses it unchanged for its objects."""
        self.name = name
        self.values: Values = {"image": {"repository": REPOSITORY, "tag": CURRENT_TAG}} | values
        self.chart = CHART
        self.values_files: list[Path] = []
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
        """Installs or upgrades the release, and does not wait for its pods."""
        self.values |= changes or {}
        file = self._namespace.folder / f"{self.name}.json"
        file.write_text(json.dumps(self.values))
        self._namespace.helm(
            "upgrade",
            "--install",
            self.name,
            self.chart,
            *(f"--values={values}" for values in [*self.values_files, file]),
        )

    def service_client(self, suffix: str = "", *, is_anonymous: bool = False) -> GatewayClient:
        """A client of the release's service, whose name may have a suffix such as "-balancer"."""
        return GatewayClient(
            f"{self.name}{suffix}.{self._domain}", self.tls, None if is_anonymous else self.password
        )

    def pod_client(self, pod: str) -> GatewayClient:
        return GatewayClient(f"{pod}.{self.name}-headless.{self._domain}", self.tls, self.password)

    def pods(self) -> list[Any]:
        return self._namespace.pods(self._labels)

    def pod_uids(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.pods()}

    def run_quorate(self, *arguments: str) -> str:
        """Runs the command line in the first pod, as the chart's notes advise."""
        return self._namespace.exec_in_pod(
            f"{self.name}-0", "quorate", *arguments, f"--user=root:{self.password}"
        )

    def wait_until_ready(self, old_uids: set[str] | None = None) -> None:
        """Waits until exactly the expected pods exist and are ready, with no UID in `old_uids`."""
        last_logged = ""

        def are_all_ready() -> bool:
            nonlocal last_logged
            states = {
                pod["metadata"]["name"]: _pod_state(pod, old_uids or set()) for pod in self.pods()
            }
            line = ", ".join(f"{name} {state}" for name, state in states.items()) or "no pods"
            if line != last_logged:
                last_logged = line
                log_progress(f"    {line}")
            return states == dict.fromkeys(self.pod_names, "ready")

        # The timeout is per pod, because in a rolling update each may have to wait until cached DNS
        # answers expire.
        self._namespace.processes.wait_until(
            f"{self.name} has {self.size} ready pods",
            are_all_ready,
            POLL_SECONDS,
            READY_SECONDS_PER_POD * max(self.size, 2),
        )

    def wait_for(
        self,
        description: str,
        send_request: Callable[[], Response],
        condition: Callable[[Any], object] = bool,
    ) -> Any:
        """Repeats a request until its JSON response meets a condition, and returns that JSON."""
        return self._namespace.processes.poll(
            description,
            send_request,
            lambda response: response.is_ok and condition(response.json()),
            POLL_SECONDS,
            explain=lambda response: (
                f"; the last response was {response.status} {response.text[:3000]}"
            ),
        ).json()

    def wait_for_status(
        self, field: str, description: str, condition: Callable[[Any], object]
    ) -> Any:
        """Waits until a field of the cluster status meets a condition, and returns the field."""
        service = self.service_client()
        status = self.wait_for(
            f"{self.name} {description}",
            lambda: service.get("/v1/cluster"),
            lambda report: report.get(field) and condition(report[field]),
        )
        return status[field]

    def wait_for_members(self) -> dict[str, str]:
        """Waits until the members are exactly the pods, and all vote. Returns their IDs."""

        def has_expected_members(answer: Any) -> bool:
            names = sorted(member.get("name", "") for member in answer["members"])
            has_learner = any("isLearner" in member for member in answer["members"])
            return names == expected_names and not has_learner

        expected_names, service = self.pod_names, self.service_client()
        member_list = self.wait_for(
            f"the members are {self.pod_names}, and vote",
            lambda: service.call("cluster/member/list", {}),
            has_expected_members,
        )
        return {member["name"]: member["ID"] for member in member_list["members"]}


def is_ready(pod: Any) -> bool:
    return any(
        condition["type"] == "Ready" and condition["status"] == "True"
        for condition in pod["status"].get("conditions", [])
    )


def _pod_state(pod: Any, old_uids: set[str]) -> str:
    if "deletionTimestamp" in pod["metadata"]:
        return "ending"
    if pod["metadata"]["uid"] in old_uids:
        return "old"
    return "ready" if is_ready(pod) else "starting"
