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

EARLIER_RELEASE = "0.1.6"
REPOSITORY = "quorate-chart-trial"
# The tags of the images of EARLIER_RELEASE and of this source tree.
EARLIER_TAG = "earlier"
CURRENT_TAG = "today"


def export_earlier_release(folder: Path) -> Path:
    """Writes the Dockerfile and chart of EARLIER_RELEASE to `folder`. Returns the chart's path."""
    export_script = (
        'set -o pipefail; . scripts/lib/cluster.sh; git archive "$(revision_of "$1")" Dockerfile '
        'deploy | tar -x -C "$2"'
    )
    # Unlike `output_of`, this does not capture standard error.
    stdout_of(["bash", "-c", export_script, "bash", EARLIER_RELEASE, folder], ROOT)
    return folder / "deploy/helm/quorate"


def build(tag: str, source_tree: Path, program: Path) -> None:
    """Builds an image of `program` with the Dockerfile in `source_tree`.

    An existing image is reused if neither the program nor the Dockerfile has changed.
    """
    name, dockerfile = f"{REPOSITORY}:{tag}", (source_tree / "Dockerfile").read_text()
    content_label = (
        f"source={hashlib.sha256(dockerfile.encode() + program.read_bytes()).hexdigest()}"
    )
    if output_of(["docker", "images", "--quiet", f"--filter=label={content_label}", name]):
        return

    log_progress(f"building the image {name}")
    if output_of(["docker", "images", "--quiet", name]):
        output_of(["docker", "rmi", name])
    base_image = stdout_of([ROOT / "scripts/base-images", "for", program], ROOT)
    with temporary_folder("image") as context:
        # The earlier release's Dockerfile has no build argument for its base image.
        (context / "Dockerfile").write_text(
            dockerfile.replace("FROM debian:bookworm-slim", f"FROM {base_image}")
        )
        # The program is copied under the name REPOSITORY. The Dockerfile labels its build stages
        # with that name (PREBUILT), and `docker image prune` below selects them by that label.
        shutil.copy(program, context / REPOSITORY)
        arguments = [
            f"--build-arg={argument}"
            for argument in [
                f"BUILDER={base_image}",
                f"RUNTIME={base_image}",
                f"PREBUILT={REPOSITORY}",
            ]
        ]
        output_of(
            [
                "docker",
                "build",
                "--force-rm",
                "--network=none",
                f"--tag={name}",
                f"--label={content_label}",
                *arguments,
                context,
            ]
        )

    output_of(
        ["docker", "image", "prune", "--force", f"--filter=label=quorate-builder={REPOSITORY}"]
    )
