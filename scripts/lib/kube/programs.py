"""Installs Kubernetes, Helm, and what the network of pods needs."""

import shutil
from pathlib import Path

from launcher.processes import ROOT, Failure, log_progress, output_of

KUBERNETES_VERSION = "1.34.3"
HELM_VERSION = "4.2.0"
CNI_VERSION = "1.3.0"
COREDNS_VERSION = "1.8.4"


def kubernetes() -> Path:
    """The folder with kubeadm, kubectl, the control plane and kube-proxy."""
    return _install_from_conda(
        "kubernetes", KUBERNETES_VERSION, ["kubernetes-server", "kubernetes-client"], "bin/kubectl"
    ).parent


def helm() -> Path:
    return _install_from_conda("helm", HELM_VERSION, ["kubernetes-helm"], "bin/helm")


def coredns() -> Path:
    return _install_from_conda("coredns", COREDNS_VERSION, ["coredns"], "bin/coredns")


def network_plugins() -> Path:
    """The folder with the plugins of CNI."""
    return _install_from_conda("cni", CNI_VERSION, ["cni-plugins"], "lib/cni/ptp").parent


def _install_from_conda(name: str, version: str, packages: list[str], program: str) -> Path:
    """Installs the packages unless they are present, and returns the full path of `program`."""
    prefix = ROOT / f"target/{name}-{version}"
    installed_marker = prefix / "installed"
    if not installed_marker.exists() or not (prefix / program).exists():
        if not shutil.which("micromamba"):
            raise Failure(f"micromamba is missing, which installs {name} from conda-forge")

        log_progress(f"installing {name} {version}")
        shutil.rmtree(prefix, ignore_errors=True)
        pinned = [f"{package}={version}" for package in packages]
        output_of(
            [
                "micromamba",
                "create",
                "--yes",
                "--quiet",
                "--prefix",
                prefix,
                "-c",
                "conda-forge",
                *pinned,
            ]
        )
        installed_marker.touch()
    return prefix / program
