"""Scenarios with a copy of the cluster: its archive, and a standby.

A `Trial` is one run of a scenario, with clients that write throughout it. Its `history` records
their requests and responses, and `history.acknowledged` maps each written key to its revision.
"""

import json
from functools import partial

from launcher import binaries
from launcher.minio import Minio
from launcher.processes import Failure, log_progress

from .release import Release, Values, extra_env_vars
from .trial import Trial


def archive(trial: Trial) -> None:
    """a release and its volumes are deleted, and another starts from its archive in MinIO"""
    namespace = trial.namespace
    # MinIO listens on this machine's address in the trial's address family (IPv4 or IPv6).
    minio = Minio(binaries.minio(), trial.processes, trial.family.host_address)
    minio.start()
    url = minio.url("archive")
    credentials = minio.access_variables()
    namespace.kubectl(
        "create",
        "secret",
        "generic",
        "s3",
        *(f"--from-literal={name}={value}" for name, value in credentials.items()),
    )

    values = extra_env_vars(QUORATE_ARCHIVE=url) | {"extraEnvVarsSecret": "s3"}
    release = trial.install(trial.new_release(values))
    archived_revision = _wait_until_archived(trial, release)

    log_progress("  deleting the release and its volumes")
    namespace.helm("uninstall", release.name, "--wait")
    namespace.kubectl("delete", "pvc", "--all")
    trial.load.stop()
    trial.check_history()

    listing = namespace.run(binaries.quorate(), "archive", "list", url, "-w", "json", **credentials)
    (timeline,) = json.loads(listing)["timelines"]
    # A timeline is what one cluster has archived, and a span is a range of it that can be restored.
    last_revision = timeline["spans"][-1]["last"]["revision"]
    original_history = trial.history
    if last_revision < archived_revision:
        raise Failure(
            f"the archive ends at revision {last_revision}, "
            f"but the status had said {archived_revision}"
        )
    log_progress(
        f"  the archive ends at revision {last_revision}, "
        f"and the last acknowledged write has {max(original_history.acknowledged.values())}"
    )

    source = {"startFromArchive": {"enabled": True, "url": url, "to": last_revision}}
    restored = trial.new_release(
        values | source | _values_sharing_passwords_of(release), "quorate-restored"
    )
    trial.begin_history("restored/")
    trial.install(restored)

    restored_keys = restored.wait_for(
        "the old keys are read",
        partial(restored.service_client().call, "kv/range", original_history.all_keys),
    )
    original_history.require_writes(restored.name, restored_keys, up_to=last_revision)
    # The chart's restore skips a billion revisions. Writes alone cannot add a million in this run.
    last_old_revision = max(original_history.acknowledged.values())
    first_new_revision = min(trial.history.acknowledged.values())
    if first_new_revision <= last_old_revision + 1_000_000:
        raise Failure("the revision has not jumped, so watchers would trust what they have seen")

    with trial.step("deleting a pod and its claim, which must not restore again"):
        pod = restored.pod_names[0]
        namespace.kubectl("delete", f"pvc/data-{pod}", f"pod/{pod}")
        restored.wait_until_ready()

    _wait_until_archived(trial, restored)
    trial.stop_load_and_check_data(restored)


def standby(trial: Trial) -> None:
    """a second release follows the first and is promoted, and the first then follows it"""
    east = trial.install(trial.new_release(name="quorate-east"))
    west = trial.new_release(_values_sharing_passwords_of(east), "quorate-west")
    west.values |= _standby_values(east, secret=east.name)
    trial.install(west)
    _wait_until_following(west)

    with trial.step("promoting the standby"):
        west.run_quorate("standby", "promote")

    with trial.step("making the old primary the standby"):
        old_uids = east.pod_uids()
        east.apply(_standby_values(west, secret=east.name))
        east.wait_until_ready(old_uids=old_uids)
        _wait_until_following(east)

    trial.stop_load_and_check_data(west, east)


def _values_sharing_passwords_of(release: Release) -> Values:
    return {"auth": {"rbac": {"existingSecret": release.name}}}


def _standby_values(primary: Release, secret: str) -> Values:
    password = {
        "name": "ROOT_PASSWORD_OF_PRIMARY",
        "valueFrom": {"secretKeyRef": {"name": secret, "key": "etcd-root-password"}},
    }
    flags = extra_env_vars(
        QUORATE_STANDBY_OF=primary.url, QUORATE_STANDBY_USER="root:$(ROOT_PASSWORD_OF_PRIMARY)"
    )
    return {"extraEnvVars": [password, *flags["extraEnvVars"]]}


def _wait_until_following(release: Release) -> None:
    """Waits until the standby follows its source, and has caught up with it at least once."""
    release.wait_for_status(
        "standby",
        "follows",
        lambda report: report["state"] == "following" and report["complete_unix_ms"],
    )


def _wait_until_archived(trial: Trial, release: Release) -> int:
    """Waits until all writes so far can be restored, and returns the archived revision.

    A restore needs a full backup, whose time is `backup_unix_ms`.
    """
    written_revision = max(list(trial.history.acknowledged.values()))
    what = f"has archived revision {written_revision}"
    status = release.wait_for_status(
        "archive",
        what,
        lambda report: report.get("backup_unix_ms") and report["revision"] >= written_revision,
    )
    return int(status["revision"])
