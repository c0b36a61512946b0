"""Installs the Kustomize base and the Helm chart on three workers and a tainted machine, and checks
where the nodes are placed.
"""

import json
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launcher.processes import ROOT, Failure, Processes, log_progress, output_of

from . import programs
from .control_plane import ControlPlane

CHART = ROOT / "deploy/helm/quorate"
WORKER_MACHINES = ["worker-1", "worker-2", "worker-3"]
# Enough persistent volumes for the Kustomize base, the Helm chart and examples/shop.
VOLUME_COUNT = 20
POLL_SECONDS = 0.5


@dataclass(frozen=True)
class Namespace:
    name: str
    plane: ControlPlane
    processes: Processes
    kubernetes_dir: Path

    def kubectl(self, *arguments: str | Path) -> str:
        flags = [
            "--kubeconfig",
            str(self.plane.kubeconfig),
            "--cache-dir",
            str(self.processes.folder / "kubectl"),
        ]
        return output_of(
            [self.kubernetes_dir / "kubectl", *flags, "--namespace", self.name, *arguments]
        )

    def helm(self, *arguments: str | Path) -> str:
        env = {"HOME": str(self.processes.folder), "KUBECONFIG": str(self.plane.kubeconfig)}
        return output_of([programs.helm(), "--namespace", self.name, *arguments], env)

    def get(self, group: str, path: str) -> Any:
        return self.plane.get(f"{group}/namespaces/{self.name}/{path}")

    def node_pods(self) -> list[Any]:
        """The pods of Quorate's nodes. Kubernetes' own nodes are called machines here."""
        return list(
            self.get("/api/v1", "pods?labelSelector=app.kubernetes.io/component=kv-node")["items"]
        )

    def expect_nodes(self, per_worker: list[int]) -> None:
        """Waits until all nodes are scheduled, and checks their sorted counts per worker."""

        def nodes_per_machine() -> Counter[str]:
            return Counter(
                pod["spec"]["nodeName"] for pod in self.node_pods() if "nodeName" in pod["spec"]
            )

        count = sum(per_worker)
        self.processes.wait_until(
            f"{count} nodes in {self.name} have a machine",
            lambda: nodes_per_machine().total() == count,
            POLL_SECONDS,
        )
        if sorted(nodes_per_machine()[worker] for worker in WORKER_MACHINES) != per_worker:
            raise Failure(
                f"the nodes in {self.name} are not spread as {per_worker}: "
                f"{dict(nodes_per_machine())}"
            )

    def expect_pending_after_drain(self) -> None:
        """Drains a worker, and checks that its node stays pending until the worker is back.

        If the node moved to one of the other two workers, it would stay there, and that machine
        alone would hold the quorum.
        """
        pod = self.node_pods()[0]
        name, machine = pod["metadata"]["name"], pod["spec"]["nodeName"]

        def is_blocked_by_topology_spread() -> bool:
            for node in self.node_pods():
                if node["metadata"]["name"] == name:
                    if "nodeName" in node["spec"]:
                        raise Failure(
                            f"{name} has moved to {node['spec']['nodeName']}, "
                            "which has another node"
                        )
                    return "topology spread" in json.dumps(node["status"])
            return False

        self.kubectl("cordon", machine)
        self.kubectl("delete", "pod", name, "--force", "--grace-period=0", "--wait=false")
        self.processes.wait_until(
            f"the scheduler finds no machine for {name}",
            is_blocked_by_topology_spread,
            POLL_SECONDS,
        )
        self.kubectl("uncordon", machine)
        self.expect_nodes(per_worker=[1, 1, 1])


def check(plane: ControlPlane, processes: Processes, kubernetes: Path) -> None:
    base, chart = (Namespace(name, plane, processes, kubernetes) for name in ["base", "chart"])
    _create_machines_and_volumes(plane)
    _check_base(base)
    _check_chart(chart)
    log_progress(
        "base and chart are admitted, spread three and five nodes, and keep them apart in a drain"
    )


def _create_machines_and_volumes(plane: ControlPlane) -> None:
    resources = {"cpu": "64", "memory": "256Gi", "pods": "1000"}
    status = {
        "capacity": resources,
        "allocatable": resources,
        "conditions": [{"type": "Ready", "status": "True"}],
    }
    for name in [*WORKER_MACHINES, "control-plane"]:
        taints = (
            []
            if name in WORKER_MACHINES
            else [{"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}]
        )
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        plane.create(
            "/api/v1/nodes", {"metadata": metadata, "spec": {"taints": taints}, "status": status}
        )

    for number in range(VOLUME_COUNT):
        plane.create_volume(f"volume-{number}", {"hostPath": {"path": "/never-mounted"}})


def _check_base(namespace: Namespace) -> None:
    log_progress("applying the Kustomize base")
    namespace.plane.create_namespace(namespace.name)
    namespace.kubectl(
        "apply",
        "--validate=strict",
        "--warnings-as-errors",
        "--kustomize",
        ROOT / "deploy/kubernetes/base",
    )

    namespace.expect_nodes(per_worker=[1, 1, 1])
    namespace.expect_pending_after_drain()

    namespace.kubectl("scale", "statefulset/kv-node", "--replicas=5")
    namespace.expect_nodes(per_worker=[1, 2, 2])


def _check_chart(namespace: Namespace) -> None:
    def upgrade(replicas: int) -> None:
        values = CHART.parent / "examples/production.yaml"
        namespace.helm(
            "upgrade",
            "--install",
            "quorate",
            CHART,
            "--values",
            values,
            f"--set=replicaCount={replicas}",
        )

    def template_and_passwords() -> tuple[Any, Any]:
        template = namespace.get("/apis/apps/v1", "statefulsets/quorate")["spec"]["template"]
        return template, namespace.get("/api/v1", "secrets/quorate")["data"]

    def has_balancer_webapp_and_backup_pods() -> bool:
        pods_per_component = Counter(
            pod["metadata"]["labels"]["app.kubernetes.io/component"]
            for pod in namespace.get("/api/v1", "pods")["items"]
        )
        # A deployment without `replicas` begins with one. Only the autoscaler makes it two.
        return (
            pods_per_component["balancer"] == pods_per_component["webapp"] == 2
            and pods_per_component["backup"] > 0
        )

    log_progress("installing the Helm chart")
    namespace.plane.create_namespace(namespace.name)
    upgrade(replicas=3)
    namespace.kubectl("create", "job", "backup", "--from=cronjob/quorate-backup")
    namespace.expect_nodes(per_worker=[1, 1, 1])
    namespace.expect_pending_after_drain()

    before = template_and_passwords()
    # The chart makes the secret immutable if it is rendered without an API server. Later upgrades
    # must still work.
    namespace.kubectl(
        "patch",
        "secret/quorate",
        "--field-manager=helm",
        "--type=merge",
        '--patch={"immutable": true}',
    )
    upgrade(replicas=5)
    namespace.expect_nodes(per_worker=[1, 2, 2])
    if template_and_passwords() != before:
        raise Failure("scaling the chart restarts its nodes, or changes their passwords")

    namespace.processes.wait_until(
        "balancers, web apps and a backup have pods",
        has_balancer_webapp_and_backup_pods,
        POLL_SECONDS,
    )

    # The chart must refuse to go from five nodes to two, even by way of three or none: nodes that
    # were scaled away stay members for a while, and with 0 replicas they all stay members.
    for intermediate_count in [5, 3, 0]:
        upgrade(intermediate_count)
        try:
            upgrade(replicas=2)
        except Failure as refusal:
            if "would lose the quorum" not in str(refusal):
                raise
        else:
            raise Failure(
                f"the chart was scaled from five nodes to two, by way of {intermediate_count}"
            )

    upgrade(replicas=3)
    if template_and_passwords() != before:
        raise Failure("stopping the nodes changes their passwords")
