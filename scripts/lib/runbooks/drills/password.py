"""The root password has been forgotten.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from launcher.certificates import node_tls_flags
from launcher.node import Credentials, Flags, Node
from launcher.processes import HOST

from ..catalog import scenario
from ..cluster import DrillCluster
from ..drill import Drill

RUNBOOK_HEADING = "A forgotten root password"
RESCUE_CERTS_DIR = "/etc/quorate/rescue"
ROOT_CERT_FLAGS = (
    f"--cacert {RESCUE_CERTS_DIR}/client-ca.pem --cert {RESCUE_CERTS_DIR}/user-root.pem --key "
    f"{RESCUE_CERTS_DIR}/user-root-key.pem"
)
SET_PASSWORD_COMMAND = (
    f"quorate user passwd root --endpoints https://127.0.0.1:2379 {ROOT_CERT_FLAGS}"
)
# An operator would type the password at the prompt, but the tests pass it on standard input.
NON_INTERACTIVE_PLACEHOLDERS: dict[str, object] = {"passwd root": "passwd root --interactive=false"}
NEW_PASSWORD = "remembered"


@contextmanager
def _without_etcdctl_variables(drill: Drill) -> Iterator[None]:
    original_env = drill.env
    drill.env = {
        name: value for name, value in original_env.items() if not name.startswith("ETCDCTL_")
    }
    yield
    drill.env = original_env


def _start_with_forgotten_password(drill: Drill, cluster: DrillCluster) -> None:
    """Starts the cluster, and enables authentication with the password that is then forgotten."""
    cluster.start_all()
    drill.add_application_user()
    drill.run_shell(
        "quorate put kept yes && quorate user add root:forgotten && "
        "quorate user grant-role root root && quorate auth enable"
    )
    drill.check(
        "authentication failed"
        in drill.try_shell(f"quorate get kept --user root:{NEW_PASSWORD}").text,
        "a wrong password is accepted",
    )
    drill.start_applications(cluster, logs_in=True)


def _check_recovered(drill: Drill) -> None:
    drill.check(
        "authentication failed" in drill.try_shell("quorate get kept --user root:forgotten").text,
        "the old password still works",
    )

    drill.env["ETCDCTL_USER"] = f"root:{NEW_PASSWORD}"
    drill.wait_until_healthy()
    drill.run_shell("quorate get kept")
    drill.check(
        "true" in drill.run_shell("quorate auth status"), "authentication is no longer enabled"
    )


def _create_cluster_with_tls(drill: Drill) -> DrillCluster:
    """Creates a cluster that requires certificates. Commands use that of the user `shop`."""
    certs = drill.folder / "certs"
    drill.run_shell(f"quorate certs certs --host {HOST} --user shop")
    cluster = drill.create_cluster(
        node_tls_flags(certs),
        has_applications=False,
    )

    credentials = Credentials.from_folder(certs, "user-shop")
    for node in cluster.nodes:
        node.credentials = credentials
    drill.env |= {f"ETCDCTL_{name.upper()}": str(path) for name, path in credentials.flags.items()}
    drill.use_endpoints_of(cluster)
    return cluster


def _temporary_ca_flags(drill: Drill, node: Node, port: int) -> Flags:
    """Converts the QUORATE_* variables in the runbook into flags, with local paths and ports."""
    flags: Flags = {}
    for line in drill.runbook.code_block_lines("ini"):
        name, _, value = line.partition("=")
        value = (
            value.replace(RESCUE_CERTS_DIR, str(drill.folder / "rescue"))
            .replace(":2379", f":{port}")
            .replace("FORMER_URL", node.client_url)
        )
        flags[name.removeprefix("QUORATE_").lower().replace("_", "-")] = value
    return flags


def _reset_password_with_temporary_ca(drill: Drill, cluster: DrillCluster) -> None:
    """Sets a new password through one member that temporarily trusts a new CA."""
    node, port = cluster.nodes[0], drill.processes.reserve_port()
    local_paths: dict[str, object] = {RESCUE_CERTS_DIR: drill.folder / "rescue"}
    drill.run_from_runbook(f"quorate certs {RESCUE_CERTS_DIR} --host 127.0.0.1", local_paths)
    drill.skip_command(f"chown -R quorate {RESCUE_CERTS_DIR}", "the node runs as the same user")
    drill.skip_command("systemctl restart quorate-node", "the process is restarted")
    cluster.restart(node, _temporary_ca_flags(drill, node, port))

    # The member must not serve clients on its usual port meanwhile.
    listeners = set(
        re.findall(rf"(\S+) +\S+ +users:.*pid={node.process.pid},", drill.run_shell("ss -Hltnp"))
    )
    drill.check(
        listeners
        == {f"{HOST}:{open_port}" for open_port in (port, node.peer_port, node.probe_port)},
        f"the member listens on {listeners}",
    )

    with _without_etcdctl_variables(drill):
        without_certificate = drill.try_shell(
            f"quorate user list --endpoints https://{HOST}:{port} --cacert rescue/client-ca.pem"
        )
        drill.check(without_certificate.code != 0, "a client without a certificate is served")
        drill.run_from_runbook(
            SET_PASSWORD_COMMAND,
            local_paths | {":2379": f":{port}"} | NON_INTERACTIVE_PLACEHOLDERS,
            stdin=f"{NEW_PASSWORD}\n",
        )

    cluster.restart(node)
    drill.run_from_runbook(f"rm -r {RESCUE_CERTS_DIR}", local_paths)
    _check_recovered(drill)


@scenario(RUNBOOK_HEADING, "ss")
def without_tls(drill: Drill) -> None:
    cluster = drill.create_cluster(has_applications=False)
    _start_with_forgotten_password(drill, cluster)
    _reset_password_with_temporary_ca(drill, cluster)


@scenario(RUNBOOK_HEADING, "ss")
def with_tls_and_without_the_key_of_the_ca(drill: Drill) -> None:
    cluster = _create_cluster_with_tls(drill)
    for name in ["client-ca-key.pem", "user-root-key.pem"]:
        (drill.folder / "certs" / name).unlink()
    _start_with_forgotten_password(drill, cluster)
    _reset_password_with_temporary_ca(drill, cluster)


@scenario(RUNBOOK_HEADING)
def with_the_certificate_of_root(drill: Drill) -> None:
    cluster = _create_cluster_with_tls(drill)
    _start_with_forgotten_password(drill, cluster)
    root_cert_flags = ROOT_CERT_FLAGS.replace(RESCUE_CERTS_DIR, "certs")
    command = f"quorate user passwd root --endpoints https://NODE:2379 {root_cert_flags}"
    with _without_etcdctl_variables(drill):
        drill.run_from_runbook(
            command,
            {"https://NODE:2379": cluster.nodes[0].client_url} | NON_INTERACTIVE_PLACEHOLDERS,
            stdin=f"{NEW_PASSWORD}\n",
        )
    _check_recovered(drill)
