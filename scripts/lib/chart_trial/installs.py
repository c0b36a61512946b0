"""Scenarios that install all parts: nodes, balancers, web apps and backups.

A `Trial` is one run of a scenario, with clients that write throughout it. Its `history` records
their requests and responses.
"""

from functools import partial

from kube.manifests import CHART
from launcher import binaries
from launcher.client import Client, tls_context
from launcher.processes import Failure

from .gateway import CALL_SECONDS_MAX, GatewayClient
from .lifecycle import run_rolling_update
from .load import SCENARIO_CLIENT_ID
from .namespace import POLL_SECONDS
from .release import Release, is_ready
from .trial import Trial

PEM_FILES_BY_SECRET = {
    "quorate-client-tls": [
        "client-ca",
        "client-crl",
        "server",
        "server-key",
        "client",
        "client-key",
    ],
    "quorate-peer-tls": ["peer-ca", "peer-crl", "peer", "peer-key"],
}
WEB_PORT = 8080


def tls(trial: Trial) -> None:
    """production.yaml, with TLS and users; a rolling update; a backup, and a new release from it"""
    namespace, certs = trial.namespace, trial.namespace.folder / "certs"
    # The host names that the documentation lists for the certificates.
    service_domain = f"{namespace.name}.svc"
    hosts = (
        f"quorate,quorate-balancer,*.{service_domain},*.{service_domain}.cluster.local,"
        f"*.quorate-headless.{service_domain}.cluster.local"
    )
    namespace.run(binaries.quorate(), "certs", certs, f"--host={hosts}")
    for secret, pem_files in PEM_FILES_BY_SECRET.items():
        namespace.kubectl(
            "create",
            "secret",
            "generic",
            secret,
            *(f"--from-file={certs / file}.pem" for file in pem_files),
        )

    release = trial.new_release()
    release.values_files = [CHART.parent / "examples/production.yaml"]
    release.tls = tls_context(
        certs / "client-ca.pem", certs / "client.pem", certs / "client-key.pem"
    )
    trial.install(release)

    _check_balancers_and_web_apps(trial, release)
    client_without_tls = GatewayClient(
        release.service_client().host, tls=None, password=release.password
    )
    if client_without_tls.call("maintenance/status", {}).is_ok:
        raise Failure("a node has answered without TLS")

    run_rolling_update(trial, release)
    trial.stop_load_and_check_data(release)
    _restore_backup(trial, release)


def ipv6(trial: Trial) -> None:
    """nodes, balancers and web apps in a cluster that has only IPv6; a rolling update"""
    release = trial.install(
        trial.new_release({"balancer": {"enabled": True}, "webapp": {"enabled": True}})
    )
    addresses = [address["ip"] for pod in release.pods() for address in pod["status"]["podIPs"]]
    if not all(":" in address for address in addresses):
        raise Failure(f"the pods have addresses of IPv4: {addresses}")
    _check_balancers_and_web_apps(trial, release)
    run_rolling_update(trial, release)
    trial.stop_load_and_check_data(release)


def _check_balancers_and_web_apps(trial: Trial, release: Release) -> None:
    def has_two_ready_pods(component: str) -> bool:
        pods = trial.namespace.pods(f"app.kubernetes.io/component={component}")
        return [is_ready(pod) for pod in pods] == [True, True]

    with trial.step("using balancers and web apps"):
        for component in ["webapp", "balancer"]:
            trial.processes.wait_until(
                f"two pods of {component} are ready",
                partial(has_two_ready_pods, component),
                POLL_SECONDS,
            )

        trial.load.add_writers(partial(release.service_client, "-balancer"))
        balancer = release.service_client("-balancer")
        release.wait_for(
            "a balancer passes a write on",
            partial(trial.history.put, SCENARIO_CLIENT_ID, balancer, "balancer"),
        )

        page = Client(WEB_PORT, release.tls, CALL_SECONDS_MAX, balancer.host).call_once("GET", "/")
        if not page.is_ok:
            raise Failure(f"the balancer does not lead to a web app: {page}")


def _restore_backup(trial: Trial, release: Release) -> None:
    namespace, original_history = trial.namespace, trial.history
    namespace.kubectl("create", "job", "backup", "--from=cronjob/quorate-backup")
    namespace.kubectl("wait", "job/backup", "--for=condition=Complete", "--timeout=200s")
    # The CronJob may have saved an earlier backup. The names sort by time.
    backup = max(file.name for file in namespace.folder.parent.glob("*/volume-*/quorate-*.db"))

    namespace.helm("uninstall", release.name, "--wait")
    source = {"enabled": True, "existingClaim": "quorate-backup", "snapshotFilename": backup}
    restored = trial.new_release(
        {"auth": {"rbac": {"existingSecret": release.name}}, "startFromSnapshot": source},
        "quorate-restored",
    )
    trial.begin_history("restored/")
    trial.install(restored)

    read_old_keys = partial(restored.service_client().call, "kv/range", original_history.all_keys)
    restored_keys = restored.wait_for("the old keys are read", read_old_keys)
    # Fails unless the restored keys include every write that the old release acknowledged.
    original_history.require_writes(restored.name, restored_keys)
    trial.stop_load_and_check_data(restored)
