"""The samples for Helm and Kustomize apply revocation lists, and create no cluster unasked."""

import unittest

from kube import programs
from kube.manifests import CHART
from launcher.processes import ROOT, stdout_of


def manifest_of(rendered: str, kind: str, text: str) -> str:
    """The first object of this kind that contains `text`."""
    parts = rendered.split("\n---\n")
    return next(part for part in parts if f"\nkind: {kind}\n" in part and text in part)


def secret_command(page: str, secret: str) -> str:
    lines = (ROOT / "docs/operating" / page).read_text().splitlines()
    return next(line for line in lines if line.lstrip().startswith(f"secret {secret} "))


def kustomize(folder: str) -> str:
    return stdout_of([programs.kubernetes() / "kubectl", "kustomize", ROOT / folder])


class EmptyVolumes(unittest.TestCase):
    def test_no_overlay_lets_nodes_create_a_cluster(self) -> None:
        for overlay in ["base", "single", "example"]:
            rendered = kustomize(f"deploy/kubernetes/{overlay}")
            self.assertIn("QUORATE_JOIN", rendered)
            self.assertNotIn("BOOTSTRAP_EXPECT", rendered)


class RevocationLists(unittest.TestCase):
    def test_the_production_values_name_both_lists(self) -> None:
        values = CHART.parent / "examples/production.yaml"
        rendered = stdout_of(
            [programs.helm(), "template", "quorate", CHART, "--values", values],
            env={"KUBECONFIG": "/dev/null"},
        )

        nodes = manifest_of(rendered, "StatefulSet", "component: kv-node")
        balancers = manifest_of(rendered, "Deployment", "component: balancer")
        for manifest, kind in [(nodes, "client"), (nodes, "peer"), (balancers, "client")]:
            file = f"{kind}-crl.pem"
            self.assertIn(f"QUORATE_{kind.upper()}_CRL_FILE, value: /certs/{kind}/{file}", manifest)
            self.assertIn(f'{{key: "{file}", path: {file}}}', manifest)
            self.assertIn(f"{kind}-crl", secret_command("helm.md", f"quorate-{kind}-tls"))

    def test_the_example_overlay_names_both_lists(self) -> None:
        rendered = kustomize("deploy/kubernetes/example")

        nodes = manifest_of(rendered, "StatefulSet", "name: kv-node")
        balancers = manifest_of(rendered, "Deployment", "name: loadbalancer")
        for manifest, kind, secret in [
            (nodes, "client", "server"),
            (nodes, "peer", "peer"),
            (balancers, "client", "server"),
        ]:
            file = f"{kind}-crl.pem"
            self.assertRegex(manifest, rf"QUORATE_{kind.upper()}_CRL_FILE\s+value: /certs/{file}")
            self.assertIn(f"name: quorate-{secret}\n", manifest)
            self.assertIn(file, secret_command("kubernetes.md", secret))
