"""The chart's refusals, and its scripts on real nodes. scripts/kube/manifests.py installs it in Kubernetes."""

import re
import subprocess
import unittest

from kube import programs
from kube.logs import running
from kube.manifests import CHART
from launcher import binaries
from launcher.processes import HOST, ROOT

PASSWORD = "a: $(secret)"


def install(values):
    command = [programs.helm(), "install", "--dry-run=client", "quorate", CHART, f"--set={values}"]
    return subprocess.run(command, env={"KUBECONFIG": "/dev/null"}, text=True, capture_output=True, check=False)


class Values(unittest.TestCase):
    def test_what_cannot_be_honoured_is_refused_with_its_cause(self):
        causes = {
            "image.repository=bitnami/etcd": "is an image of etcd",
            "configuration=x": "configuration: it would replace",
            "volumePermissions.enabled=true": "nothing as root",
            "auth.rbac.create=false,auth.rbac.rootPassword=x": "would protect nothing",
            "auth.rbac.create=false,auth.rbac.allowNoneAuthentication=false": "needs auth.rbac.create",
            "auth.client.enableAuthentication=true": "auth.client.secureTransport: it is false",
            "auth.peer.secureTransport=true": "auth.peer.existingSecret:",
            "extraEnvVars[0].name=ETCD_DATA_DIR": "ETCD_DATA_DIR conflicts",
            "extraEnvVars[1].name=ETCD_ROOT_PASSWORD": "ETCD_ROOT_PASSWORD conflicts",
            "startFromSnapshot.enabled=true": "needs existingClaim",
            "webapp.enabled=true": "Set balancer.enabled",
        }
        refusal = install(",".join(causes)).stderr
        for cause in causes.values():
            self.assertIn(cause, refusal)

    def test_a_misspelt_value_is_refused(self):
        self.assertIn("secureTransprot", install("auth.client.secureTransprot=true").stderr)

    def test_what_has_no_effect_or_risks_data_is_a_warning(self):
        notes = install("persistence.enabled=false,defrag.enabled=true").stdout
        self.assertEqual(re.findall(r"^WARNING: (\S+)", notes, re.MULTILINE), ["persistence.enabled", "defrag"])

    def test_the_alerts_are_those_of_the_release_alone(self):
        rendered = install("metrics.podMonitor.enabled=true,metrics.prometheusRule.enabled=true").stdout
        rules = (ROOT / "deploy/observe/rules.yml").read_text()
        self.assertEqual(rendered.count("- alert:"), rules.count("- alert:"))
        self.assertEqual(rendered.count('cluster="default/quorate"'), len(re.findall(r'job="|cluster:\w+:\w+ ', rules)))

    def test_the_chart_has_the_version_of_the_program(self):
        version = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
        self.assertIn(f"\nversion: {version}\nappVersion: {version}\n", (CHART / "Chart.yaml").read_text())


class Scripts(unittest.TestCase):
    def setUp(self):
        self.processes = self.enterContext(running("chart"))
        self.folder = self.processes.folder
        for name in ["bin", "passwords", "backups", "first", "second"]:
            (self.folder / name).mkdir()
        (self.folder / "bin/quorate").symlink_to(binaries.quorate())
        self.env = {"PATH": f"{self.folder}/bin:/usr/bin:/bin", "ETCDCTL_DIAL_TIMEOUT": "60s", "ETCDCTL_COMMAND_TIMEOUT": "60s"}

    def url(self):
        return f"http://{HOST}:{self.processes.reserve_port()}"

    def run_program(self, *command, **env):
        return subprocess.run(command, cwd=self.folder, env=self.env | env, text=True, capture_output=True, check=False)

    def script(self, name, **env):
        return self.run_program("sh", CHART / f"files/{name}.sh", **env)

    def start_node(self, name, peer_url):
        url = self.env["ETCDCTL_ENDPOINTS"] = self.url()
        node = self.processes.add(name)
        flags = {"NAME": name, "DATA_DIR": self.folder / name, "SHARED_DATA_DIR": "true", "JOIN": peer_url, "BOOTSTRAP_EXPECT": 1}
        flags |= {"LISTEN_CLIENT_URLS": url, "LISTEN_PEER_URLS": peer_url}
        variables = [f"QUORATE_{flag}={value}" for flag, value in flags.items()]
        node.command = ["/usr/bin/env", f"PATH={self.env['PATH']}", *variables, "sh", CHART / "files/start.sh"]
        node.start()
        self.processes.wait_until(f"{name} is ready", lambda: self.run_program("quorate", "health", f"{url}/readyz").returncode == 0)
        return url

    def create_users(self, password):
        """Returns what the script has printed until it was ready."""
        for user in ["root", "balancer", "webapp"]:
            (self.folder / "passwords" / user).write_text(password)
        ready = self.folder / "ready"
        ready.unlink(missing_ok=True)
        variables = self.env | {"PASSWORDS": self.folder / "passwords", "READY": ready}
        # Without the last lines, which only keep the container running.
        script = (CHART / "files/users.sh").read_text().split("sleep infinity")[0]
        done = subprocess.run(["sh", "-c", script], env=variables, text=True, capture_output=True, timeout=240, check=True)
        self.assertTrue(ready.exists())
        return done.stdout + done.stderr

    def test_a_store_is_closed_saved_and_restored(self):
        url = self.start_node("first", self.url())
        self.create_users(PASSWORD)
        self.assertEqual(self.create_users(PASSWORD), "Authentication is enabled.\n", "a restart changes nothing")
        self.assertIn("user name is empty", self.run_program("quorate", "get", "names/ada").stderr)
        webapp = {"ETCDCTL_USER": "webapp", "ETCDCTL_PASSWORD": PASSWORD}
        self.assertEqual(self.run_program("quorate", "put", "names/ada", "here", **webapp).stdout, "OK\n")
        self.assertIn("permission denied", self.run_program("quorate", "put", "other", "key", **webapp).stderr)

        backups = self.folder / "backups"
        older, old, foreign = (backups / name for name in ["q-20010101T000000Z.db", "q-20020101T000000Z.db", "q-by-hand.db"])
        for file in [older, old, foreign]:
            file.touch()
        job = {"BACKUPS": backups, "PREFIX": "q", "KEEP": "2", "ETCDCTL_USER": "root"}
        self.assertNotEqual(self.script("backup", NODES=url, ETCDCTL_PASSWORD="wrong", **job).returncode, 0)
        self.assertTrue(older.exists())
        # Nothing listens at the first address.
        done = self.script("backup", NODES=f"{self.url()},{url}", ETCDCTL_PASSWORD=PASSWORD, **job)
        self.assertEqual(done.returncode, 0, done.stderr)
        (backup,) = set(backups.iterdir()) - {old, foreign}
        self.assertTrue(old.exists() and foreign.exists() and backup != older)

        volume, peer_url = self.folder / "second", self.url()
        restore = {"DATA": volume, "SNAPSHOT": backup, "POD": "second", "PEER_URL": peer_url, "MEMBERS": f"second={peer_url}"}
        self.assertIn("already runs", self.script("prepare", PROBE_URLS=f"{url}/readyz", **restore).stdout)
        self.assertEqual(list(volume.iterdir()), [])
        for _start_of_the_pod in range(2):
            done = self.script("prepare", PROBE_URLS=f"{self.url()}/readyz", **restore)
            self.assertEqual(done.returncode, 0, done.stderr)
        self.start_node("second", peer_url)
        self.assertIn("does not have root's password", self.create_users("that of a new release"))
        self.assertEqual(self.run_program("quorate", "get", "names/ada", **webapp).stdout, "names/ada\nhere\n")

    def test_a_volume_of_etcd_is_refused(self):
        (self.folder / "first/data/member").mkdir(parents=True)
        done = self.script("prepare", DATA="first")
        self.assertEqual(done.returncode, 1)
        self.assertIn("the data of an etcd", done.stderr)
