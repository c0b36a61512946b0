"""API server, controller manager and scheduler."""

import base64
import re
from functools import partial
from typing import Any

from launcher.client import Client, Response, tls_context
from launcher.processes import HOST, Failure, Processes

from .kubeadm import Kubeadm

# The API server gives up after 60 s.
CALL_SECONDS_MAX = 70
# With the default of 5 minutes, a run would end before the first compaction.
COMPACTION_INTERVAL = "90s"
# With the default of 15 s, the check of the example shop's autoscaler would have to wait.
AUTOSCALER_INTERVAL = "1s"
# Longer than any run, because there is no kubelet to confirm that a Kubernetes node is ready.
NODE_MONITOR_GRACE_PERIOD = "24h"
POLL_SECONDS = 0.5


class ControlPlane:
    def __init__(self, kubeadm: Kubeadm, processes: Processes) -> None:
        # The user in admin.conf gets its permissions in a phase of kubeadm that is not run here.
        self.kubeconfig = kubeadm.folder / "super-admin.conf"
        self._kubeadm = kubeadm
        self._processes = processes

        cert, key = kubeadm.pki / "super-admin.crt", kubeadm.pki / "super-admin.key"
        fields = dict(re.findall(r"client-(\w+)-data: (\S+)", self.kubeconfig.read_text()))
        cert.write_bytes(base64.b64decode(fields["certificate"]))
        key.write_bytes(base64.b64decode(fields["key"]))
        self._tls = tls_context(kubeadm.pki / "ca.crt", cert, key)

    def client(self, timeout_seconds: float | None = CALL_SECONDS_MAX) -> Client:
        return Client(self._kubeadm.api_port, self._tls, timeout_seconds)

    def start(self, store_urls: list[str], api_flags: dict[str, object] | None = None) -> None:
        store_flags = {
            "etcd-servers": ",".join(store_urls),
            "etcd-compaction-interval": COMPACTION_INTERVAL,
        }
        self._start("kube-apiserver", {"bind-address": HOST, **store_flags, **(api_flags or {})})
        self.wait_until_ready()

        # The controller manager and the scheduler exit when they cannot renew their leases for
        # 10 s, so they are supervised: restarted after each exit.
        plugins = self._kubeadm.folder / "volume-plugins"
        flags = {
            "secure-port": 0,
            "flex-volume-plugin-dir": plugins,
            "horizontal-pod-autoscaler-sync-period": AUTOSCALER_INTERVAL,
        }
        flags["node-monitor-grace-period"] = NODE_MONITOR_GRACE_PERIOD
        self._start("kube-controller-manager", flags, is_supervised=True)
        self._start("kube-scheduler", {"secure-port": 0}, is_supervised=True)

    def wait_until_ready(self) -> None:
        self._processes.wait_until(
            "the API server is ready",
            lambda: self.client().call_once("GET", "/readyz").is_ok,
            POLL_SECONDS,
        )

    def create(self, path: str, body: dict[str, Any]) -> Any:
        """Creates an object, and returns it.

        The request is retried, because a busy machine may cause an election even before the first
        fault. A conflict (409) is accepted, because an earlier attempt may have created the object.
        """
        self._call_with_retries("POST", path, body, accepted_status=409)
        return self.get(f"{path}/{body['metadata']['name']}")

    def create_namespace(self, name: str) -> None:
        """Creates a namespace whose pods must meet the restricted Pod Security Standard."""
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.create("/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})

    def create_volume(self, name: str, source: dict[str, object]) -> None:
        spec = {"capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"], **source}
        self.create("/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})

    def get(self, path: str) -> Any:
        return self._call_with_retries("GET", path).json()

    def watch_cache_initializations(self) -> int:
        """How often the API server has listed a whole resource to fill its cache.

        The API server refills a cache whenever the watch that feeds it fails.
        """
        metrics = self._call_with_retries("GET", "/metrics").text
        counts = re.findall(
            r"^apiserver_watch_cache_initializations_total\S* (\d+)$", metrics, re.MULTILINE
        )
        if not counts:
            raise Failure(
                "the API server has no metric apiserver_watch_cache_initializations_total"
            )
        return sum(map(int, counts))

    def _call_with_retries(
        self, method: str, path: str, body: object = None, accepted_status: int = 200
    ) -> Response:
        call = partial(self.client().call_once, method, path, body)
        response = self._processes.poll(
            f"{method} {path} is answered",
            call,
            # An outage is a missing response, a 429 or a 5xx.
            lambda response: not response.is_outage,
            POLL_SECONDS,
        )
        if not response.is_ok and response.status != accepted_status:
            raise Failure(f"{method} {path}: {response}")
        return response

    def _start(
        self, component: str, flag_overrides: dict[str, object], is_supervised: bool = False
    ) -> None:
        process = self._processes.add(component, is_supervised)
        process.command = [
            str(self._kubeadm.programs / component),
            *self._kubeadm.flags(component, flag_overrides),
        ]
        process.start()
