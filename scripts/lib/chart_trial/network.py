"""The network of the pods, in the network namespace of this process: addresses, kube-proxy for
services, and CoreDNS.
"""

import json
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from kube import programs
from launcher.processes import Failure, Processes, output_of

# As in most clusters, CoreDNS caches answers for 30 s, including negative ones. Names outside the
# cluster do not resolve.
COREFILE_TEMPLATE = """cluster.local {{
    bind {address}
    errors
    kubernetes cluster.local {{
        kubeconfig {kubeconfig}
        ttl 30
    }}
    cache 30
}}
. {{
    bind {address}
    template ANY ANY {{
        rcode NXDOMAIN
    }}
}}
"""


@dataclass(frozen=True)
class AddressFamily:
    """The addresses of a cluster that has only IPv4, or only IPv6."""

    version: int
    # The address of the machine, which is the only Kubernetes node.
    host_address: str
    pod_cidr: str
    service_cidr: str
    default_route: str


IPV4 = AddressFamily(4, "198.51.100.1", "10.244.0.0/16", "10.96.0.0/16", "0.0.0.0/0")
IPV6 = AddressFamily(6, "2001:db8::1", "fd00:10:244::/64", "fd00:10:96::/112", "::/0")


class Network:
    def __init__(self, family: AddressFamily, processes: Processes) -> None:
        self.family = family
        self._processes = processes

    def create(self) -> None:
        """Creates the interface `outer`, which has the machine's address and leads nowhere.

        The addresses of services are routed to it. Without a route, a connection to a service would
        fail before kube-proxy's rules redirect it.
        """
        # Without duplicate address detection, IPv6 addresses can be used at once.
        Path("/proc/sys/net/ipv6/conf/default/accept_dad").write_text("0")
        for command in [
            "link set lo up",
            "link add name outer type veth peer name nowhere",
            "link set nowhere up",
            "link set outer up",
            f"address add {self.family.host_address} dev outer",
            f"route add {self.family.service_cidr} dev outer",
        ]:
            output_of(["ip", f"-{self.family.version}", *command.split()])

    def start_proxy_and_dns(self, kubeconfig: Path, machine_name: str) -> None:
        """Starts kube-proxy and CoreDNS, and makes CoreDNS the resolver of this namespace."""
        folder, address = self._processes.folder, self.family.host_address
        # kube-proxy gets a PATH on which all iptables commands are the legacy ones, because some
        # kernels lack what the newer iptables needs for its rules.
        (folder / "bin").mkdir()
        for name in [
            f"{program}{suffix}"
            for program in ["iptables", "ip6tables"]
            for suffix in ["", "-save", "-restore"]
        ]:
            (folder / "bin" / name).symlink_to(shutil.which("iptables-legacy") or "")

        flags = [
            f"--kubeconfig={kubeconfig}",
            f"--hostname-override={machine_name}",
            f"--bind-address={address}",
        ]
        # By default, kube-proxy resizes the connection tracking table of the whole host, and makes
        # itself the last victim of the OOM killer.
        flags += [
            "--conntrack-max-per-core=0",
            "--oom-score-adj=0",
            f"--cluster-cidr={self.family.pod_cidr}",
        ]
        self._processes.start(
            "kube-proxy", programs.kubernetes() / "kube-proxy", *flags, PATH=str(folder / "bin")
        )

        (folder / "Corefile").write_text(
            COREFILE_TEMPLATE.format(address=address, kubeconfig=kubeconfig)
        )
        self._processes.start("coredns", programs.coredns(), f"-conf={folder / 'Corefile'}")
        (folder / "resolv.conf").write_text(f"nameserver {address}\n")
        output_of(["mount", "--bind", folder / "resolv.conf", "/etc/resolv.conf"])

    def attach_container(self, container_id: str, pid: int) -> str:
        """Adds an interface to the network namespace of a process, and returns its new address.

        This calls the CNI plugin `ptp`. The interface disappears together with the namespace.
        """
        addresses = {"type": "host-local", "dataDir": str(self._processes.folder / "addresses")}
        routes = {
            "ranges": [[{"subnet": self.family.pod_cidr}]],
            "routes": [{"dst": self.family.default_route}],
        }
        request = json.dumps(
            {"cniVersion": "0.4.0", "name": "pods", "type": "ptp", "ipam": addresses | routes}
        )

        plugins = programs.network_plugins()
        env = {
            "CNI_COMMAND": "ADD",
            "CNI_CONTAINERID": container_id,
            "CNI_NETNS": f"/proc/{pid}/ns/net",
            "CNI_IFNAME": "eth0",
        }
        env |= {"CNI_PATH": str(plugins), "PATH": os.environ["PATH"]}

        completed = subprocess.run(
            [plugins / "ptp"], input=request, env=env, text=True, capture_output=True, check=False
        )
        if completed.returncode != 0:
            raise Failure(f"cannot connect a pod: {completed.stdout}{completed.stderr}")
        return str(json.loads(completed.stdout)["ips"][0]["address"]).partition("/")[0]
