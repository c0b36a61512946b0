"""Installs Kubernetes and Helm."""

import shutil
from pathlib import Path

from launcher.processes import ROOT, Failure, output_of, say

KUBERNETES_VERSION = "1.34.3"
HELM_VERSION = "4.2.0"


def kubernetes() -> Path:
    """The folder with kubeadm, kubectl and the control plane."""
    return _from_conda("kubernetes", KUBERNETES_VERSION, ["kubernetes-server", "kubernetes-client"], "kubectl").parent


def helm() -> Path:
    return _from_conda("helm", HELM_VERSION, ["kubernetes-helm"], "helm")


def _from_conda(name: str, version: str, packages: list[str], program: str) -> Path:
    prefix = ROOT / f"target/{name}-{version}"
    finished = prefix / "installed"
    if not finished.exists() or not (prefix / "bin" / program).exists():
        if not shutil.which("micromamba"):
            raise Failure(f"micromamba is missing, which installs {name} from conda-forge")
        say(f"installing {name} {version}")
        shutil.rmtree(prefix, ignore_errors=True)
        pinned = [f"{package}={version}" for package in packages]
        output_of(["micromamba", "create", "--yes", "--quiet", "--prefix", prefix, "-c", "conda-forge", *pinned])
        finished.touch()
    return prefix / "bin" / program
