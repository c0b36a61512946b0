"""Finds or builds Quorate, etcd and MinIO."""

import os
import shutil
import subprocess
from pathlib import Path

from .processes import ROOT, Failure, UsageError, output_of, stdout_of


def quorate() -> Path:
    return (
        _program_from_variable("QUORATE_BINARY")
        or _build_with_shell_function("binary_of_this_tree")
    ).resolve()


def quorate_for_chaos() -> Path:
    """The program that the scripts in scripts/chaos run, which may be unoptimized."""
    return _program_from_script("scripts/chaos/run", "--which")


def minio() -> Path:
    return _program_from_variable("MINIO") or _program_from_script("scripts/s3-server")


def baseline_build(revision: str | None) -> tuple[str, Path]:
    """The title and the program of the build to compare with: AGAINST_BINARY, or else that of a
    revision or release.
    """
    program = _program_from_variable("AGAINST_BINARY") or _build_with_shell_function(
        "binary_of", revision or ""
    )
    return revision or program.name, program.resolve()


def etcd(version: str | None = "3.5") -> Path:
    """The program that ETCD names, or else the one that scripts/oracle installs.

    `version` is the argument of that script. None selects its default, which CI compares with.
    """
    installer = [str(ROOT / "scripts/oracle"), *([version] if version else [])]
    return _program_from_variable("ETCD") or Path(output_of(installer).splitlines()[-1]) / "etcd"


def version_of_etcd(program: Path) -> str:
    return output_of([program, "--version"]).splitlines()[0].split()[-1]


def _build_with_shell_function(*function_and_arguments: str) -> Path:
    """Calls a function of scripts/lib/cluster.sh, which prints its own progress and errors."""
    command = ["bash", "-c", '. scripts/lib/cluster.sh && "$@"', "bash", *function_and_arguments]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    # This exit code means that there is no such release or revision.
    if done.returncode == 2:
        raise UsageError(f"cannot build {function_and_arguments[-1]}")
    if done.returncode != 0:
        raise Failure("the build failed")
    return Path(done.stdout.splitlines()[-1])


def _program_from_script(script: str, *arguments: str) -> Path:
    """Runs a script that prints the path of a program, and its own progress and errors."""
    # Unlike `output_of`, this does not capture standard error.
    name = stdout_of([ROOT / script, *arguments])
    path = shutil.which(name)
    if not path:
        raise Failure(f"{name} is not a program")
    return Path(path).absolute()


def _program_from_variable(variable: str) -> Path | None:
    name = os.environ.get(variable)
    if not name:
        return None
    path = shutil.which(os.path.abspath(name)) or shutil.which(name)
    if not path:
        raise Failure(f"{variable} is {name}, which is not a program")
    return Path(path).absolute()
