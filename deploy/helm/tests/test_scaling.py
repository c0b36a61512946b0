"""Tests of the chart's checks and advice on scaling. They need an API server, but no pods."""

import unittest

from kube import programs
from kube.control_plane import ControlPlane
from kube.kubeadm import Kubeadm
from kube.logs import processes_with_kept_logs
from kube.manifests import CHART, Namespace
from kube.store import Store, StoreKind
from launcher import binaries
from launcher.processes import Failure


class Scaling(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.processes = cls.enterClassContext(processes_with_kept_logs("chart-scaling"))
        kubeadm = Kubeadm(
            programs.kubernetes(), cls.processes.folder, cls.processes.reserve_port(), {}
        )
        kubeadm.write_files()

        kind = StoreKind("quorate", "Quorate", [str(binaries.quorate()), "node"], kubeadm_etcd={})
        cls.plane = ControlPlane(kubeadm, cls.processes)
        cls.plane.start(Store(kind, kubeadm, cls.processes).start_for_api_server())

    def use_namespace(self, name):
        self.plane.create_namespace(name)
        self.namespace = Namespace(name, self.plane, self.processes, programs.kubernetes())

    def upgrade(self, replicas, *flags):
        return self.namespace.helm(
            "upgrade", "--install", "quorate", CHART, f"--set=replicaCount={replicas}", *flags
        )

    def replicas(self):
        return self.namespace.get("/apis/apps/v1", "statefulsets/quorate")["spec"]["replicas"]

    def test_the_advice_after_kubectl_scale_lets_helm_scale_again(self):
        self.use_namespace("kubectl")
        self.upgrade(5)
        with self.assertRaisesRegex(Failure, "with kubectl: Helm 4 then needs --force-conflicts"):
            self.upgrade(2)

        self.namespace.kubectl("scale", "statefulset/quorate", "--replicas=2")
        self.assertIn("needs --force-conflicts", self.upgrade(2))
        with self.assertRaisesRegex(Failure, 'conflict with "kubectl"'):
            self.upgrade(3)

        self.assertNotIn("--force-conflicts", self.upgrade(3, "--force-conflicts"))
        self.upgrade(5)
        self.assertEqual(self.replicas(), 5)

    def test_a_failed_upgrade_does_not_forget_the_removed_nodes(self):
        self.use_namespace("failure")
        self.upgrade(5)
        self.upgrade(3)
        # Kubernetes rejects another size of the volumes, but only after the ConfigMap has changed.
        with self.assertRaisesRegex(Failure, "Forbidden"):
            self.upgrade(5, "--set=persistence.size=99Gi")
        self.assertEqual(
            self.namespace.get("/api/v1", "configmaps/quorate-members")["data"]["size"], "5"
        )
        self.assertEqual(self.replicas(), 3)

        with self.assertRaisesRegex(Failure, "would lose the quorum"):
            self.upgrade(2)

    def bootstrap_jobs(self) -> list[str]:
        selector = "--selector=app.kubernetes.io/component=bootstrap"
        return self.namespace.kubectl("get", "jobs", selector, "--output=name").split()

    def test_only_an_installation_lets_nodes_create_a_cluster(self) -> None:
        self.use_namespace("bootstrap")
        self.upgrade(3, "--set=image.tag=misspelt")
        (first_job,) = self.bootstrap_jobs()

        # The job has not run, so the upgrade that corrects the image replaces it.
        self.upgrade(3)
        (second_job,) = self.bootstrap_jobs()
        self.assertNotEqual(first_job, second_job)

        self.namespace.kubectl("delete", second_job)
        self.upgrade(3)
        self.assertEqual(self.bootstrap_jobs(), [])

    def test_a_rollback_changes_nothing_until_its_check_has_passed(self) -> None:
        self.use_namespace("rollback")
        self.upgrade(1)
        self.upgrade(5)

        # No pod runs here, so the job with the check never ends.
        with self.assertRaisesRegex(Failure, "quorate-rollback"):
            self.namespace.helm("rollback", "quorate", "1", "--timeout=1s")
        self.assertEqual(self.replicas(), 5)

        # The command that the job prints when it refuses.
        pending = "owner=helm,name=quorate,status=pending-rollback"
        self.namespace.kubectl("delete", "secret", "-l", pending)
        self.upgrade(3)
