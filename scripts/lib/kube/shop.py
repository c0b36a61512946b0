"""Applies the manifests of the example shop, and checks what the controllers make of them.

Without a kubelet, no pod runs.

The storefront is the shop's web server.
"""

import json
from pathlib import Path
from typing import Any

from launcher.processes import ROOT, Processes, log_progress

from .control_plane import ControlPlane
from .manifests import POLL_SECONDS, Namespace

MANIFESTS = ROOT / "examples/shop/kubernetes"


def check(plane: ControlPlane, processes: Processes, kubernetes_dir: Path) -> None:
    kubectl = Namespace("shop", plane, processes, kubernetes_dir).kubectl

    def get(*resources: str) -> Any:
        return json.loads(kubectl("get", *resources, "--output=json"))

    def is_scaled_to_minimum() -> bool:
        autoscaler = get("hpa/storefront")
        conditions = {
            condition["type"]: condition["status"]
            for condition in autoscaler["status"].get("conditions", [])
        }
        # A deployment without `replicas` begins with one. Only the autoscaler makes it more.
        replicas = get("deployment/storefront")["spec"]["replicas"]
        return bool(
            conditions.get("AbleToScale") == "True"
            and replicas == autoscaler["spec"]["minReplicas"] > 1
        )

    def has_all_pods() -> bool:
        """The namespace admits only pods that meet the restricted security standard."""
        workloads = get("deployments,statefulsets")["items"]
        has_all_replicas = all(
            workload["status"].get("replicas") == workload["spec"]["replicas"]
            for workload in workloads
        )
        return has_all_replicas and get("job/setup")["status"].get("active") == 1

    log_progress("applying the manifests of the shop")
    kubectl("apply", "--validate=strict", "--warnings-as-errors", "--kustomize", MANIFESTS)
    processes.wait_until(
        "the autoscaler has scaled the storefront to its minimum",
        is_scaled_to_minimum,
        POLL_SECONDS,
    )
    processes.wait_until("all pods of the shop exist", has_all_pods, POLL_SECONDS)
    log_progress(
        "the manifests are valid, all pods are admitted, and the autoscaler controls the storefront"
    )
