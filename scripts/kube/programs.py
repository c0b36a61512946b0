"""Finds, builds or installs the programs."""

import os
import shutil
import subprocess
from pathlib import Path

from .processes import ROOT, Failure, output_of, say

KUBERNETES_VERSION = "1.34.3"
ETCD_PACKAGE = "3.5.30-2"


def kubernetes() -> Path:
    """The folder with kubeadm, kubectl and the control plane."""
    prefix = ROOT / f"target/kubernetes-{KUBERNETES_VERSION}"
    finished = prefix / "installed"
    if not finished.exists() or not (prefix / "bin/kubectl").exists():
        if not shutil.which("micromamba"):
            raise Failure("micromamba is missing, which installs Kubernetes from conda-forge")
        say(f"installing Kubernetes {KUBERNETES_VERSION}")
        shutil.rmtree(prefix, ignore_errors=True)
        packages = [f"kubernetes-{part}={KUBERNETES_VERSION}" for part in ["server", "client"]]
        output_of(["micromamba", "create", "--yes", "--quiet", "--prefix", prefix, "-c", "conda-forge", *packages])
        finished.touch()
    return prefix / "bin"


def quorate() -> Path:
    if given := _named_by("QUORATE_BINARY"):
        return given
    say("building")
    build = ["cargo", "build", "--profile", "dist", "--quiet", "--locked", "--bin", "quorate"]
    if subprocess.run(build, cwd=ROOT, check=False).returncode != 0:
        raise Failure("the build failed")
    return ROOT / "target/dist/quorate"


def etcd() -> Path:
    return _named_by("ETCD") or Path(output_of([ROOT / "scripts/oracle", ETCD_PACKAGE]).splitlines()[-1]) / "etcd"


def version_of_etcd(program: Path) -> str:
    return output_of([program, "--version"]).splitlines()[0].split()[-1]


def _named_by(variable: str) -> Path | None:
    name = os.environ.get(variable)
    if not name:
        return None
    found = shutil.which(name)
    if not found:
        raise Failure(f"{variable} is {name}, which is not a program")
    return Path(found).absolute()
