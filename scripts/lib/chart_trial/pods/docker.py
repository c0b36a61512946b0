"""Docker's command line."""

import shutil
import subprocess

from launcher.processes import Failure

DOCKER = shutil.which("docker") or "docker"


def docker(*arguments: str) -> str:
    completed = subprocess.run([DOCKER, *arguments], text=True, capture_output=True, check=False)
    if completed.returncode != 0:
        raise Failure(f"docker {arguments[0]} failed: {completed.stderr}")
    return completed.stdout.strip()
