"""Finds, builds or installs the programs."""

import os
import shutil
import subprocess
from pathlib import Path

from .processes import ROOT, Failure, output_of, say

KUBERNETES_VERSION = "1.34.3"
HELM_VERSION = "4.2.0"
ETCD_VERSION = "3.5"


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


def quorate() -> Path:
    if given := _named_by("QUORATE_BINARY"):
        return given
    say("building")
    build = ["cargo", "build", "--profile", "dist", "--quiet", "--locked", "--bin", "quorate"]
    if subprocess.run(build, cwd=ROOT, check=False).returncode != 0:
        raise Failure("the build failed")
    return ROOT / "target/dist/quorate"


def etcd() -> Path:
    return _named_by("ETCD") or Path(output_of([ROOT / "scripts/oracle", ETCD_VERSION]).splitlines()[-1]) / "etcd"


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
