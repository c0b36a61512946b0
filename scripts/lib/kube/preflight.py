"""Asks kubeadm whether it accepts Quorate as an external etcd.

kubeadm can only run all of its preflight checks together, and some listen on fixed ports of all
addresses. So this check runs in a network namespace that has nothing but a loopback interface.
"""

import fcntl
import socket
import struct
from pathlib import Path

from launcher import binaries, namespaces
from launcher.processes import Failure, log_progress

from .kubeadm import Kubeadm
from .logs import processes_with_kept_logs
from .store import Store, StoreKind

SIOCSIFFLAGS = 0x8914
IFF_UP = 1


def check(kubernetes_dir: Path) -> None:
    # Builds Quorate while the network is still available, and then restarts this script in the
    # new namespaces.
    namespaces.enter(
        ["--user", "--map-root-user", "--net"], lambda: {"QUORATE_BINARY": binaries.quorate()}
    )
    # Brings up the loopback interface. The packed value is a `struct ifreq`.
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))

    with processes_with_kept_logs("preflight") as processes:
        port = processes.reserve_port()
        # The configuration for a local etcd provides the certificates and flags of the node.
        local_kubeadm = Kubeadm(kubernetes_dir, processes.folder, port, etcd_config={})
        local_kubeadm.write_files()

        # Like etcd_config, kubeadm_etcd is the section `etcd` of kubeadm's configuration.
        kind = StoreKind("quorate", "Quorate", [str(binaries.quorate()), "node"], kubeadm_etcd={})
        endpoints = Store(kind, local_kubeadm, processes, size=1).start_for_api_server()
        external = {
            "endpoints": endpoints,
            "caFile": str(local_kubeadm.pki / "etcd/ca.crt"),
            "certFile": str(local_kubeadm.pki / "apiserver-etcd-client.crt"),
            "keyFile": str(local_kubeadm.pki / "apiserver-etcd-client.key"),
        }

        # The checks of the machine fail, as it has no container runtime. This turns all failures
        # into warnings.
        kubeadm = Kubeadm(
            kubernetes_dir, processes.folder, port, etcd_config={"external": external}
        )
        output = kubeadm.run_phase(
            "preflight", "--dry-run", "--ignore-preflight-errors=all", "--v=1"
        )

        if "validating the external etcd version" not in output:
            raise Failure(f"kubeadm did not check the version:\n{output}")
        if complaints := [
            line.strip() for line in output.splitlines() if "[WARNING ExternalEtcd" in line
        ]:
            raise Failure("\n".join(["kubeadm refuses Quorate as an external etcd:", *complaints]))
    log_progress("kubeadm accepts Quorate as an external etcd")
