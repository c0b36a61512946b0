"""Lets kubeadm write certificates, kubeconfigs and manifests into the folder of a run, and reads
their flags.
"""

import json
import re
from pathlib import Path

from launcher.processes import HOST, Failure, output_of

from .programs import KUBERNETES_VERSION

# kubeadm and the API server refuse to advertise a loopback address. This one is reserved for
# documentation. It remains in certificates and in the endpoints of the service `kubernetes`, where
# only pods would use it.
ADVERTISED_ADDRESS = "192.0.2.1"


class Kubeadm:
    def __init__(
        self, programs: Path, folder: Path, api_port: int, etcd_config: dict[str, object]
    ) -> None:
        """`programs` is the folder with the Kubernetes binaries, and `etcd_config` is the `etcd`
        section of kubeadm's configuration.
        """
        self.programs = programs
        self.folder = folder
        self.api_port = api_port
        self.pki = folder / "pki"
        self._manifests = folder / "manifests"
        self._config = folder / "kubeadm.yaml"

        version = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        node = {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": ADVERTISED_ADDRESS, "bindPort": api_port},
            # Otherwise kubeadm looks for the machine's container runtime.
            "nodeRegistration": {"name": "localhost", "criSocket": f"unix://{folder}/no-runtime"},
        }
        cluster = {
            "kind": "ClusterConfiguration",
            # Otherwise kubeadm asks the internet.
            "kubernetesVersion": f"v{KUBERNETES_VERSION}",
            "certificatesDir": str(self.pki),
            "controlPlaneEndpoint": f"{HOST}:{api_port}",
            "etcd": etcd_config,
        }

        self._config.write_text(
            f"{json.dumps(version | node)}\n---\n{json.dumps(version | cluster)}\n"
        )

    def run_phase(self, *arguments: str) -> str:
        """Runs a phase of `kubeadm init`, and returns its output."""
        # A dry run writes its manifests to KUBEADM_INIT_DRYRUN_DIR. The restricted PATH keeps
        # kubeadm from running the host's systemctl or modprobe.
        env = {"PATH": str(self.programs), "KUBEADM_INIT_DRYRUN_DIR": str(self._manifests)}
        return output_of(
            [self.programs / "kubeadm", "init", "phase", *arguments, "--config", self._config], env
        )

    def write_files(self) -> None:
        self.run_phase("certs", "all")
        self.run_phase("kubeconfig", "all", "--kubeconfig-dir", str(self.folder))
        for kubeconfig in self.folder.glob("*.conf"):
            kubeconfig.write_text(
                kubeconfig.read_text().replace(f"//{ADVERTISED_ADDRESS}:", f"//{HOST}:")
            )
        self.run_phase("control-plane", "all", "--dry-run")
        self.run_phase("etcd", "local", "--dry-run")

    def flags(self, component: str, overrides: dict[str, object]) -> list[str]:
        """The flags in the manifest of a component, with some replaced or added."""
        manifest = (self._manifests / f"{component}.yaml").read_text()
        flags = dict(re.findall(r"^ +- --([\w-]+)=(.*)$", manifest, re.MULTILINE))
        if not flags:
            raise Failure(f"found no flags in kubeadm's manifest of {component}:\n{manifest}")

        flags_with_local_paths = {
            name: value.replace("/etc/kubernetes/", f"{self.folder}/")
            for name, value in flags.items()
        }
        return [f"--{name}={value}" for name, value in (flags_with_local_paths | overrides).items()]
