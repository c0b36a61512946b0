"""Builds the images without a registry, and exports the files of the earlier release."""

import hashlib
import shutil
from pathlib import Path

from launcher.processes import (
    ROOT,
    log_progress,
    output_of,
    stdout_of,
    temporary_folder,
)

EARLIER_RELEASE = "0.1.4"
REPOSITORY = "quorate-chart-trial"


def export_earlier_release(folder: Path) -> Path:
    """Writes its Dockerfile and its chart to a folder, and returns the chart."""
    export = (
        'set -o pipefail; . scripts/lib-cluster.sh; git archive "$(revision_of "$1")" Dockerfile '
        'deploy | tar -x -C "$2"'
    )
    stdout_of(["bash", "-c", export, "bash", EARLIER_RELEASE, folder], ROOT)
    return folder / "deploy/helm/quorate"


def build(tag: str, tree: Path, program: Path) -> None:
    """Uses the Dockerfile of a tree.

    Docker keeps the image until the program or that file changes.
    """
    name, dockerfile = f"{REPOSITORY}:{tag}", (tree / "Dockerfile").read_text()
    label = f"source={hashlib.sha256(dockerfile.encode() + program.read_bytes()).hexdigest()}"
    if output_of(["docker", "images", "--quiet", f"--filter=label={label}", name]):
        return

    log_progress(f"building the image {name}")
    if output_of(["docker", "images", "--quiet", name]):
        output_of(["docker", "rmi", name])
    base = stdout_of([ROOT / "scripts/base-images", "for", program], ROOT)
    with temporary_folder("image") as context:
        # The earlier release's Dockerfile has no build argument for its base image.
        (context / "Dockerfile").write_text(
            dockerfile.replace("FROM debian:bookworm-slim", f"FROM {base}")
        )
        # The Dockerfile labels its build stages with the name of this file, and the prune below
        # selects them by that label.
        shutil.copy(program, context / REPOSITORY)
        arguments = [
            f"--build-arg={argument}"
            for argument in [f"BUILDER={base}", f"RUNTIME={base}", f"PREBUILT={REPOSITORY}"]
        ]
        output_of(
            [
                "docker",
                "build",
                "--force-rm",
                "--network=none",
                f"--tag={name}",
                f"--label={label}",
                *arguments,
                context,
            ]
        )

    output_of(
        ["docker", "image", "prune", "--force", f"--filter=label=quorate-builder={REPOSITORY}"]
    )
