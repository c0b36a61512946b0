"""Asks kubeadm whether it accepts Quorate as an external etcd.

kubeadm can only run all of its preflight checks together, and some listen on fixed ports of all addresses. So this
module runs as a program of its own, in a network namespace that has nothing but a loopback interface.
"""

import fcntl
import os
import socket
import struct
import sys
from pathlib import Path
from typing import NoReturn

from launcher.processes import Failure, exit_on_signals, output_of, say

from .kubeadm import Kubeadm
from .logs import running
from .store import Kind, Store

UNSHARE = ["unshare", "--user", "--map-root-user", "--net"]
SIOCSIFFLAGS = 0x8914
IFF_UP = 1


def enter(programs: Path, quorate: Path) -> NoReturn:
    output_of([*UNSHARE, "true"])
    os.chdir(Path(__file__).parents[1])
    os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, "-m", __name__, str(programs), str(quorate)])


def _check(programs: Path, quorate: str) -> None:
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    with running("preflight") as processes:
        port = processes.reserve_port()
        local = Kubeadm(programs, processes.folder, port, {})
        local.write_files()
        external = {
            "endpoints": Store(Kind("quorate", "Quorate", [quorate, "node"], {}), local, processes, size=1).serve(),
            "caFile": str(local.pki / "etcd/ca.crt"),
            "certFile": str(local.pki / "apiserver-etcd-client.crt"),
            "keyFile": str(local.pki / "apiserver-etcd-client.key"),
        }
        # The checks of the machine fail, as it has no container runtime. This turns all failures into warnings.
        kubeadm = Kubeadm(programs, processes.folder, port, {"external": external})
        output = kubeadm.phase("preflight", "--dry-run", "--ignore-preflight-errors=all", "--v=1")
        if "validating the external etcd version" not in output:
            raise Failure(f"kubeadm did not check the version:\n{output}")
        if complaints := [line.strip() for line in output.splitlines() if "[WARNING ExternalEtcd" in line]:
            raise Failure("\n".join(["kubeadm refuses Quorate as an external etcd:", *complaints]))
    say("kubeadm accepts Quorate as an external etcd")


if __name__ == "__main__":
    exit_on_signals()
    try:
        _check(Path(sys.argv[1]), sys.argv[2])
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
