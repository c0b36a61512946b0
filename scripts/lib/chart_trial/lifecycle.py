"""Scenarios in which one cluster is changed or loses pods.

A `Trial` is one run of a scenario, with clients that write throughout it.
"""

from functools import partial

from launcher import binaries
from launcher.processes import Failure, log_progress, output_of

from .images import CURRENT_TAG, EARLIER_TAG, export_earlier_release
from .release import Release, extra_env_vars
from .trial import Trial


def upgrade(trial: Trial) -> None:
    """from the chart and the image of the latest release to those of this tree"""
    # Tells the checks of the clients' history that some responses come from an older release.
    trial.has_older_release = True
    release = trial.new_release()
    release.values["image"]["tag"] = EARLIER_TAG
    current_chart = release.chart
    release.chart = export_earlier_release(trial.namespace.folder)
    members = trial.install(release).wait_for_members()
    version = output_of([binaries.quorate(), "--version"])
    if version in _pod_versions(trial, release):
        raise Failure(f"the earlier image already has {version}")

    with trial.step("upgrading"):
        old_uids = release.pod_uids()
        release.chart = current_chart
        release.values["image"]["tag"] = CURRENT_TAG
        release.apply()
        release.wait_until_ready(old_uids=old_uids)

    if (versions := _pod_versions(trial, release)) != {version}:
        raise Failure(f"the pods run {versions}, and not {version}")
    _require_same_members(release, members)
    trial.stop_load_and_check_data(release)


def scale(trial: Trial) -> None:
    """from three nodes to five, back to three, and to five with the old volumes"""
    # By default, a member whose pod is gone would be removed only after 10 minutes.
    release = trial.install(trial.new_release(extra_env_vars(QUORATE_REAP_AFTER="45s")))
    original_uids = release.pod_uids()

    for size in [5, 3, 5]:
        with trial.step(f"scaling to {size}"):
            release.apply({"replicaCount": size})
            release.wait_until_ready()
            release.wait_for_members()
        if not original_uids.issubset(release.pod_uids()):
            raise Failure("scaling has restarted one of the first three pods")

    trial.stop_load_and_check_data(release)


def lost_volume(trial: Trial) -> None:
    """the first pod loses its volume, and then the second"""
    release = trial.install(trial.new_release())
    for pod in release.pod_names[:2]:
        ids_before = release.wait_for_members()
        with trial.step(f"deleting {pod} and its claim"):
            trial.namespace.kubectl("delete", f"pvc/data-{pod}", f"pod/{pod}")
            release.wait_until_ready()
            if release.wait_for_members()[pod] == ids_before[pod]:
                raise Failure(
                    f"{pod} is the same member, although it has lost its log and its vote"
                )
    trial.stop_load_and_check_data(release)


def all_pods(trial: Trial) -> None:
    """all pods are deleted at once, then by force, and then stopped with replicaCount 0"""
    release = trial.install(trial.new_release())
    members = release.wait_for_members()

    for description, flags in {
        "deleting all pods": [],
        "deleting all pods by force": ["--force", "--grace-period=0"],
    }.items():
        with trial.step(description):
            old_uids = release.pod_uids()
            trial.namespace.kubectl("delete", "pods", "--all", "--wait=false", *flags)
            release.wait_until_ready(old_uids=old_uids)
        _require_same_members(release, members)

    with trial.step("scaling to 0, and back"):
        for size in [0, 3]:
            release.apply({"replicaCount": size})
            release.wait_until_ready()
    _require_same_members(release, members)
    trial.stop_load_and_check_data(release)


def rollback(trial: Trial) -> None:
    """rollbacks cannot remove nodes, and a release that has lost all volumes stays unready"""
    namespace = trial.namespace
    release = trial.install(trial.new_release({"replicaCount": 1}))
    with trial.step("scaling to 3"):
        release.apply({"replicaCount": 3})
        release.wait_until_ready()
        members = release.wait_for_members()

    with trial.step("rolling back to 1 node, which is refused, and to 3"):
        _require_refused_rollback(trial, release, revision=1)
        pending = f"owner=helm,name={release.name},status=pending-rollback"
        namespace.kubectl("delete", "secret", "-l", pending)
        release.apply({"commonAnnotations": {"upgraded": "true"}})
        namespace.helm("rollback", release.name, "2")
    _require_same_members(release, members)
    trial.stop_load_and_check_data(release)

    log_progress("  deleting all pods and their claims")
    namespace.kubectl("delete", "pvc,pods", "--all", "--wait=false")
    for pod in release.pod_names:
        trial.processes.wait_until(
            f"{pod} says that its volume is empty",
            partial(_is_waiting_for_cluster, trial, pod),
        )

    log_progress("  installing the release again")
    namespace.helm("uninstall", release.name, "--wait")
    trial.begin_history("again/")
    trial.install(release)
    trial.stop_load_and_check_data(release)


def no_volumes(trial: Trial) -> None:
    """without persistence, a pod is deleted, and all are replaced in turn"""
    release = trial.install(trial.new_release({"persistence": {"enabled": False}}))
    with trial.step("deleting the first pod"):
        trial.namespace.kubectl("delete", "pod", release.pod_names[0])
        release.wait_until_ready()
        release.wait_for_members()
    run_rolling_update(trial, release)
    trial.stop_load_and_check_data(release)


def run_rolling_update(trial: Trial, release: Release) -> None:
    with trial.step("a rolling update"):
        old_uids = release.pod_uids()
        release.apply({"podAnnotations": {"restarted": "true"}})
        release.wait_until_ready(old_uids=old_uids)


def _require_refused_rollback(trial: Trial, release: Release, revision: int) -> None:
    try:
        trial.namespace.helm("rollback", release.name, str(revision))
    except Failure as refusal:
        if f"{release.name}-rollback" not in str(refusal):
            raise
    else:
        raise Failure(f"the release was rolled back to revision {revision}")


def _is_waiting_for_cluster(trial: Trial, pod: str) -> bool:
    namespace = trial.namespace
    return "This volume is empty" in namespace.machine.running_log(namespace.name, pod, "prepare")


def _pod_versions(trial: Trial, release: Release) -> set[str]:
    return {trial.namespace.exec_in_pod(pod, "quorate", "--version") for pod in release.pod_names}


def _require_same_members(release: Release, expected: dict[str, str]) -> None:
    if (members := release.wait_for_members()) != expected:
        raise Failure(
            f"pods that have kept their volumes are other members now: {members}, "
            f"instead of {expected}"
        )
