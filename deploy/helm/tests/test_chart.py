"""Tests of the Helm chart: how it validates and renders values, and its scripts on real nodes.

These tests need no Kubernetes. scripts/lib/kube/manifests.py installs the chart in a real cluster.
"""

import json
import re
import shutil
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

from kube import programs
from kube.logs import processes_with_kept_logs
from kube.manifests import CHART
from launcher import binaries
from launcher.processes import HOST, ROOT

PASSWORD = "a: $(secret)"
# The scripts look up names that have an address only while a pod runs. These two need no DNS.
RESOLVABLE_HOST = "localhost"
UNRESOLVABLE_HOST = "not..a..name"


def dry_run_install(values):
    """Renders the chart with a dry run of `helm install`, which needs no cluster."""
    command = [programs.helm(), "install", "--dry-run=client", "quorate", CHART, f"--set={values}"]
    return subprocess.run(
        command, env={"KUBECONFIG": "/dev/null"}, text=True, capture_output=True, check=False
    )


class Values(unittest.TestCase):
    def test_unsupported_values_are_refused_with_their_cause(self):
        causes = {
            "image.repository=bitnami/etcd": "is an image of etcd",
            "configuration=x": "configuration: it would replace",
            "volumePermissions.enabled=true": "nothing as root",
            "auth.rbac.create=false,auth.rbac.rootPassword=x": "would protect nothing",
            "auth.rbac.create=false,auth.rbac.allowNoneAuthentication=false": (
                "needs auth.rbac.create"
            ),
            "auth.client.enableAuthentication=true": "auth.client.secureTransport: it is false",
            "auth.client.crlFilename=crl": "clients present no certificates",
            "auth.peer.secureTransport=true": "auth.peer.existingSecret:",
            "extraEnvVars[0].name=ETCD_DATA_DIR": "ETCD_DATA_DIR conflicts",
            "extraEnvVars[1].name=ETCD_ROOT_PASSWORD": "ETCD_ROOT_PASSWORD conflicts",
            "startFromSnapshot.enabled=true": "needs existingClaim",
            (
                "startFromArchive.enabled=true,startFromArchive.url=s3://b/q,"
                "startFromArchive.to=10m"
            ): "all nodes restore the same state",
            "startFromArchive.enabled=true": "excludes startFromSnapshot",
            "webapp.enabled=true": "Set balancer.enabled",
        }

        refusal = dry_run_install(",".join(causes)).stderr
        for cause in causes.values():
            self.assertIn(cause, refusal)

    def test_a_revocation_list_for_peers_needs_their_certificates(self) -> None:
        refusal = dry_run_install("auth.peer.crlFilename=crl").stderr
        self.assertIn("nodes do not verify each other", refusal)

    def test_a_misspelt_value_is_refused(self):
        self.assertIn("secureTransprot", dry_run_install("auth.client.secureTransprot=true").stderr)

    def test_compaction_when_full_is_set_only_to_turn_it_off(self) -> None:
        variable = "QUORATE_COMPACT_WHEN_FULL"
        for value, expected in [("true", []), ("null", []), ("false", ["false"])]:
            rendered = dry_run_install(f"compactWhenFull={value}").stdout
            self.assertIn("kind: StatefulSet", rendered)
            self.assertEqual(re.findall(rf'{variable}, value: "(\w+)"', rendered), expected)

    def test_ineffective_or_risky_values_cause_warnings(self):
        notes = dry_run_install(
            "persistence.enabled=false,defrag.enabled=true,auth.rbac.rootPassword=x"
        ).stdout
        self.assertEqual(
            re.findall(r"^WARNING: (\S+)", notes, re.MULTILINE), ["persistence.enabled", "defrag"]
        )

    def test_the_alerts_are_those_of_the_release_alone(self):
        rendered = dry_run_install(
            "metrics.podMonitor.enabled=true,metrics.prometheusRule.enabled=true"
        ).stdout
        rules = (ROOT / "deploy/observe/rules.yml").read_text()
        self.assertEqual(rendered.count("- alert:"), rules.count("- alert:"))
        # The chart adds its cluster label to every job selector (`job="`) and to every use of a
        # series from a recording rule (`cluster:METRIC:OPERATION`).
        self.assertEqual(
            rendered.count('cluster="default/quorate"'),
            len(re.findall(r'job="|cluster:\w+:\w+ ', rules)),
        )

    def test_nodes_and_balancers_get_the_revocation_list(self) -> None:
        tls = (
            "secureTransport=true existingSecret=tls caFilename=ca clientCertFilename=cert "
            "clientKeyFilename=key crlFilename=crl"
        )
        rendered = dry_run_install(
            ",".join(["balancer.enabled=true", *(f"auth.client.{value}" for value in tls.split())])
        ).stdout

        for kind in ("StatefulSet", "Deployment"):
            manifest = next(part for part in rendered.split("\n---\n") if f"\nkind: {kind}" in part)
            self.assertIn("QUORATE_CLIENT_CRL_FILE, value: /certs/client/client-crl.pem", manifest)
            self.assertIn('{key: "crl", path: client-crl.pem}', manifest)

    def test_an_alert_covers_the_backup_job(self) -> None:
        rendered = dry_run_install(
            "disasterRecovery.enabled=true,metrics.prometheusRule.enabled=true"
        ).stdout
        job = re.search(r'kind: CronJob\nmetadata:\n  name: (".*")', rendered)[1]
        self.assertIn(
            f'kube_cronjob_status_last_successful_time{{namespace="default", cronjob={job}}}',
            rendered,
        )

    def test_passwords_are_the_same_at_each_rendering_or_cannot_be_replaced(self):
        def rendered_secret(values):
            return next(
                part
                for part in dry_run_install(values).stdout.split("\n---\n")
                if "kind: Secret" in part
            )

        self.assertEqual(
            rendered_secret("auth.rbac.rootPassword=x"), rendered_secret("auth.rbac.rootPassword=x")
        )
        self.assertNotIn("immutable", rendered_secret("auth.rbac.rootPassword=x"))
        # Without a configured password, the chart generates one. The replica count is irrelevant.
        self.assertIn("\nimmutable: true\n", rendered_secret("replicaCount=3"))

    def test_the_restore_from_an_archive_gets_its_point_and_the_credentials_of_the_nodes(self):
        source = (
            "startFromArchive.enabled=true,startFromArchive.url=s3://b/q,"
            "startFromArchive.to=1000000000123,startFromArchive.timeline=2"
        )
        rendered = dry_run_install(
            f"{source},extraEnvVarsSecret=s3,extraEnvVars[0].name=AWS_REGION,"
            "extraVolumeMounts[0].name=key"
        ).stdout

        node_pod = rendered.split("initContainers:")[1].split("\n---\n")[0]
        init_container, node_container = node_pod.split("containers:")
        for expected in [
            'TO, value: "1000000000123"',
            'secretRef: {name: "s3"}',
            "AWS_REGION",
            "name: key",
        ]:
            self.assertIn(expected, init_container)
        self.assertIn('TIMELINE, value: "2"', init_container)
        self.assertIn("restore.quorate", node_container)

    def test_every_container_has_one_temporary_directory(self) -> None:
        all_pods = (
            "balancer.enabled=true,webapp.enabled=true,disasterRecovery.enabled=true,"
            "bootstrap.enabled=false"
        )
        user_tmp_mount = "extraVolumeMounts[0].name=own,extraVolumeMounts[0].mountPath=/tmp"
        restore = (
            "startFromArchive.enabled=true,startFromArchive.url=s3://b/q,startFromArchive.to=5"
        )

        # Nodes, balancers, web apps and the backup job are 4 kinds of pods with 6 containers. The
        # bootstrap job writes no files.
        for values in [
            all_pods,
            f"{all_pods},{user_tmp_mount}",
            f"{all_pods},{user_tmp_mount},{restore}",
        ]:
            result = dry_run_install(values)
            containers = result.stdout.split("imagePullPolicy:")[1:]
            self.assertEqual(
                [container.count("mountPath: /tmp") for container in containers],
                [1] * 6,
                result.stderr,
            )
            self.assertEqual(result.stdout.count("{name: quorate-tmp, emptyDir: {}}"), 4)

    def test_offline_renderings_have_the_same_bootstrap_job_and_no_hook(self) -> None:
        def jobs(values: str) -> list[str]:
            rendered = dry_run_install(values).stdout
            return re.findall(r'kind: Job\nmetadata:\n  name: "(.*)"', rendered)

        (job,) = jobs("replicaCount=3")
        self.assertRegex(job, "^quorate-bootstrap-")
        self.assertEqual(jobs("replicaCount=5"), [job], "a completed job is not run again")
        self.assertEqual(jobs("bootstrap.enabled=false"), [])

    def test_at_every_size_the_founders_are_a_majority_and_know_all_pods(self):
        # The founders are the pods that may bootstrap the cluster. There are at most 7 of them,
        # which is a majority of up to 13 pods.
        for size in range(14):
            rendered = dry_run_install(f"replicaCount={size}").stdout
            founders = int(re.search(r'^  count: "(\d+)"', rendered, re.MULTILINE)[1])
            peers = re.search(r'^  peer-urls: "(.*)"', rendered, re.MULTILINE)[1].split(",")
            self.assertIn(f"\n  replicas: {size}\n", rendered)
            max_size_with_founder_majority = 2 * founders - 1
            self.assertTrue(size <= max_size_with_founder_majority <= len(peers), size)

    def test_the_chart_accepts_the_etcd_values_of_apisix_and_milvus(self):
        apisix = {
            "prefix": "/apisix",
            "timeout": 30,
            "auth": {"tls": {"enabled": False}},
            "service": {"port": 2479},
        }
        milvus = {
            "name": "etcd",
            "service": {"port": 2479, "peerPort": 2380},
            "persistence": {"accessMode": "ReadWriteOncePod"},
        }
        milvus["persistence"]["storageClass"] = None

        parent = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(CHART, parent / "charts/quorate")
        dependency = {"name": "quorate", "alias": "etcd", "version": "*"}
        (parent / "Chart.yaml").write_text(
            json.dumps(
                {"apiVersion": "v2", "name": "p", "version": "1.0.0", "dependencies": [dependency]}
            )
        )

        for values, mode in [(apisix, "ReadWriteOnce"), (milvus, "ReadWriteOncePod")]:
            (parent / "values.yaml").write_text(json.dumps({"etcd": values}))
            result = subprocess.run(
                [programs.helm(), "template", "r", parent],
                text=True,
                capture_output=True,
                check=False,
            )
            for expected in ['name: "r-etcd-headless"', "port: 2479", f'accessModes: ["{mode}"]']:
                self.assertIn(expected, result.stdout, result.stderr)

    def test_the_chart_has_the_version_of_the_program(self):
        manifest = (ROOT / "Cargo.toml").read_text()
        version = re.search(r'^version = "(.*)"', manifest, re.MULTILINE)[1]
        self.assertIn(
            f"\nversion: {version}\nappVersion: {version}\n", (CHART / "Chart.yaml").read_text()
        )


class Scripts(unittest.TestCase):
    def setUp(self):
        self.processes = self.enterContext(processes_with_kept_logs("chart"))
        self.folder = self.processes.folder
        for name in ["bin", "passwords", "backups", "first", "second"]:
            (self.folder / name).mkdir()
        (self.folder / "bin/quorate").symlink_to(binaries.quorate())

        self.env = {
            "PATH": f"{self.folder}/bin:/usr/bin:/bin",
            "ETCDCTL_DIAL_TIMEOUT": "60s",
            "ETCDCTL_COMMAND_TIMEOUT": "60s",
            "BOOTSTRAP_HOST": RESOLVABLE_HOST,
        }

    def unused_url(self):
        """Returns a URL with a newly reserved port, on which nothing listens yet."""
        return f"http://{HOST}:{self.processes.reserve_port()}"

    def run_program(self, *command, **env):
        return subprocess.run(
            command,
            cwd=self.folder,
            env=self.env | env,
            text=True,
            capture_output=True,
            check=False,
        )

    def run_script(self, name, **env):
        """Runs one of the chart's shell scripts with these additional variables."""
        return self.run_program("sh", CHART / f"files/{name}.sh", **env)

    def assert_prepare_waits(self, **env: str | Path) -> None:
        """Checks that prepare.sh finds no cluster, says what to do, and leaves the volume empty."""
        with subprocess.Popen(
            ["sh", CHART / "files/prepare.sh"],
            cwd=self.folder,
            env=self.env | {"PROBE_URLS": f"{self.unused_url()}/livez/running"} | env,
            stdout=subprocess.PIPE,
            text=True,
        ) as script:
            first_line = script.stdout.readline()
            script.kill()
        self.assertIn("This volume is empty", first_line)
        self.assertEqual(list((self.folder / env["DATA"]).iterdir()), [])

    def start_node(self, name, peer_url, **more_flags):
        """Starts a cluster of one node, points later commands at it, and returns its client URL."""
        url = self.env["ETCDCTL_ENDPOINTS"] = self.unused_url()
        node = self.processes.add(name)
        flags = {
            "NAME": name,
            "DATA_DIR": self.folder / name,
            "SHARED_DATA_DIR": "true",
            "JOIN": peer_url,
            "BOOTSTRAP_EXPECT": 1,
        }
        flags |= {"LISTEN_CLIENT_URLS": url, "LISTEN_PEER_URLS": peer_url} | more_flags
        variables = [f"QUORATE_{flag}={value}" for flag, value in flags.items()]
        node.command = [
            "/usr/bin/env",
            f"PATH={self.env['PATH']}",
            *variables,
            "sh",
            CHART / "files/start.sh",
        ]

        node.start()
        self.processes.wait_until(
            f"{name} is ready",
            lambda: self.run_program("quorate", "health", f"{url}/readyz").returncode == 0,
        )
        return url

    def create_users(self, password):
        """Runs users.sh with this password for all users, and returns what it has printed."""
        for user in ["root", "balancer", "webapp"]:
            (self.folder / "passwords" / user).write_text(password)
        ready = self.folder / "ready"
        ready.unlink(missing_ok=True)
        variables = self.env | {"PASSWORDS": self.folder / "passwords", "READY": ready}

        # Without the last lines, which only keep the container running.
        script = (CHART / "files/users.sh").read_text().split("sleep infinity")[0]
        result = subprocess.run(
            ["sh", "-c", script],
            env=variables,
            text=True,
            capture_output=True,
            timeout=240,
            check=True,
        )
        self.assertTrue(ready.exists())
        return result.stdout + result.stderr

    def test_a_store_is_closed_saved_and_restored(self):
        # Close the store: with authentication enabled, each user can access only its own keys.
        url = self.start_node("first", self.unused_url())
        self.create_users(PASSWORD)
        self.assertEqual(
            self.create_users(PASSWORD), "Authentication is enabled.\n", "a restart changes nothing"
        )

        self.assertIn("user name is empty", self.run_program("quorate", "get", "names/ada").stderr)
        webapp = {"ETCDCTL_USER": "webapp", "ETCDCTL_PASSWORD": PASSWORD}
        self.assertEqual(
            self.run_program("quorate", "put", "names/ada", "here", **webapp).stdout, "OK\n"
        )
        self.assertIn(
            "permission denied", self.run_program("quorate", "put", "other", "key", **webapp).stderr
        )

        # Save it: the backup job keeps its two newest backups, and ignores files with other names.
        # A job that fails deletes nothing.
        backups = self.folder / "backups"
        oldest, newer, manual = (
            backups / name
            for name in ["q-20010101T000000Z.db", "q-20020101T000000Z.db", "q-by-hand.db"]
        )
        for file in [oldest, newer, manual]:
            self.run_program(
                "quorate", "snapshot", "save", file, ETCDCTL_USER="root", ETCDCTL_PASSWORD=PASSWORD
            ).check_returncode()

        job = {"BACKUPS": backups, "PREFIX": "q", "KEEP": "2", "ETCDCTL_USER": "root"}
        self.assertNotEqual(
            self.run_script("backup", NODES=url, ETCDCTL_PASSWORD="wrong", **job).returncode, 0
        )
        self.assertTrue(oldest.exists())

        # Nothing listens at the first address.
        result = self.run_script(
            "backup", NODES=f"{self.unused_url()},{url}", ETCDCTL_PASSWORD=PASSWORD, **job
        )
        self.assertEqual(result.returncode, 0, result.stderr)
        (backup,) = set(backups.iterdir()) - {newer, manual}
        self.assertTrue(newer.exists() and manual.exists() and backup != oldest)

        # Restore it: prepare.sh does so only if no cluster is running, and can be run again.
        # FOUNDERS is the number of pods that may bootstrap the cluster.
        volume, peer_url = self.folder / "second", self.unused_url()
        restore = {
            "DATA": volume,
            "SNAPSHOT": backup,
            "POD": "q-0",
            "FOUNDERS": "1",
            "PEER_URL": peer_url,
            "MEMBERS": f"q-0={peer_url}",
        }
        self.assertIn(
            "does not restore",
            self.run_script("prepare", PROBE_URLS=f"{url}/livez/running", **restore).stdout,
        )
        self.assertEqual(list(volume.iterdir()), [])

        # After the bootstrap job has ended, a forgotten startFromSnapshot restores nothing.
        self.assert_prepare_waits(BOOTSTRAP_HOST=UNRESOLVABLE_HOST, **restore)

        for _start_of_the_pod in range(2):
            result = self.run_script("prepare", PROBE_URLS=f"{self.unused_url()}/readyz", **restore)
            self.assertEqual(result.returncode, 0, result.stderr)

        # The restored cluster keeps its data and its old passwords.
        self.start_node("second", peer_url)
        self.assertIn("does not have root's password", self.create_users("that of a new release"))
        self.assertEqual(
            self.run_program("quorate", "get", "names/ada", **webapp).stdout, "names/ada\nhere\n"
        )

    def test_the_last_backup_of_lost_data_stays(self) -> None:
        last_backup = self.folder / "backups/q-20010101T000000Z.db"
        self.start_node("first", self.unused_url())
        self.run_program("quorate", "snapshot", "save", last_backup).check_returncode()

        # The second node is a new, empty cluster, as if the first had lost its data.
        result = self.run_script(
            "backup",
            NODES=self.start_node("second", self.unused_url()),
            BACKUPS=last_backup.parent,
            PREFIX="q",
            KEEP="1",
        )
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertTrue(last_backup.exists())

    def test_a_point_of_an_archive_is_restored_with_a_higher_revision(self):
        def run_json(*command):
            return json.loads(self.run_program("quorate", *command, "-w", "json").stdout)

        def has_archived(revision):
            archive = run_json("status").get("archive") or {}
            return bool(archive.get("backup_unix_ms")) and archive["revision"] >= revision

        archive = (self.folder / "backups").as_uri()
        self.start_node("first", self.unused_url(), ARCHIVE=archive)
        self.processes.wait_until("the archive has a backup", lambda: has_archived(1))

        early_revision, late_revision = (
            run_json("put", "key", value)["header"]["revision"] for value in ["early", "late"]
        )
        self.processes.wait_until(
            "the archive has both writes", lambda: has_archived(late_revision)
        )

        peer_url = self.unused_url()
        pod = {
            "DATA": "second",
            "POD": "q-0",
            "FOUNDERS": "1",
            "PEER_URL": peer_url,
            "MEMBERS": f"q-0={peer_url}",
        }
        result = self.run_script(
            "prepare",
            SNAPSHOT=archive,
            TO=str(early_revision),
            TIMELINE="1",
            PROBE_URLS=f"{self.unused_url()}/readyz",
            **pod,
        )
        self.assertEqual(result.returncode, 0, result.stderr)

        self.start_node("second", peer_url)
        self.assertEqual(self.run_program("quorate", "get", "key").stdout, "key\nearly\n")
        self.assertGreaterEqual(run_json("get", "key")["header"]["revision"], early_revision + 1000)

    def test_balancers_and_web_apps_listen_on_the_family_of_their_pod(self):
        def exported_settings(script, address, **env):
            return dict(
                line.split("=", 1)
                for line in self.run_script(script, POD_IP=address, **env).stdout.split()
            )

        # Replace the binary with a script that prints the settings it is started with.
        program = self.folder / "bin/quorate"
        program.unlink()
        program.write_text("#!/bin/sh\nenv | sed -n s/^QUORATE_//p\n")
        program.chmod(0o755)

        self.assertEqual(
            exported_settings("web", "10.0.0.5"),
            {"WEB_ADVERTISE": "http://10.0.0.5:3000", "WEB_LISTEN": "0.0.0.0:3000"},
        )
        self.assertEqual(
            exported_settings("web", "fd00::5"),
            {"WEB_ADVERTISE": "http://[fd00::5]:3000", "WEB_LISTEN": "[::]:3000"},
        )

        self.assertEqual(
            exported_settings("balancer", "10.0.0.5"),
            {
                "LISTEN_CLIENT": "0.0.0.0:2379",
                "LISTEN_HTTP": "0.0.0.0:8080",
                "LISTEN_STATS": "0.0.0.0:8404",
            },
        )
        # An address that the user has configured ("own") is not overridden.
        listens = {"LISTEN_CLIENT": "[::]:2379", "LISTEN_HTTP": "own", "LISTEN_STATS": "[::]:8404"}
        self.assertEqual(
            exported_settings("balancer", "fd00::5", QUORATE_LISTEN_HTTP="own"), listens
        )

        rendered = dry_run_install("balancer.enabled=true,webapp.enabled=true").stdout
        # Each command must be followed by POD_IP within the same YAML document.
        for expected in ["exec quorate balancer", "exec quorate web"]:
            self.assertRegex(rendered, rf"(?s){expected}\n(?:(?!\n---).)*name: POD_IP")

    def test_only_the_first_pods_of_a_new_release_may_found_a_cluster(self):
        def prepare(pod, founders, url):
            """Runs prepare.sh for a pod. `founders` pods may bootstrap the cluster."""
            return self.run_script(
                "prepare",
                DATA="second",
                POD=pod,
                FOUNDERS=founders,
                PROBE_URLS=f"{url}/livez/running",
            )

        # While there is no cluster, only the founders (q-0 to q-2) start, and only while the
        # bootstrap job runs.
        self.assert_prepare_waits(DATA="second", POD="q-3", FOUNDERS="3")
        self.assert_prepare_waits(
            DATA="second", POD="q-2", FOUNDERS="3", BOOTSTRAP_HOST=UNRESOLVABLE_HOST
        )

        running_url = self.start_node("first", self.unused_url())
        self.run_script("bootstrap", PROBE_URLS=f"{running_url}/livez/running").check_returncode()
        self.assertEqual(prepare("q-4", founders="3", url=running_url).returncode, 0)
        # With one more pod, the founders would no longer be a majority.
        for pod, founders in [("q-1", "1"), ("q-5", "3")]:
            self.assertIn("Raise replicaCount", prepare(pod, founders, running_url).stderr)

        self.assertEqual(prepare("q-2", founders="3", url=self.unused_url()).returncode, 0)
        self.assertEqual((self.folder / "second/node-1/bootstrap-expect").read_text(), "3\n")
        self.assertEqual(
            prepare("q-1", founders="1", url=self.unused_url()).returncode,
            0,
            "a volume that is in use still starts",
        )

    def test_a_rollback_neither_removes_members_nor_creates_a_cluster(self) -> None:
        def refusal(**changes: str) -> str:
            env = {
                "RELEASE": "q",
                "NAMESPACE": "default",
                "INSTALLED_SIZE": "3",
                "TARGET_SIZE": "3",
                "FIRST_SURPLUS_HOST": UNRESOLVABLE_HOST,
                "PROBE_URLS": f"{self.unused_url()}/livez/running",
            }
            result = self.run_script("rollback", **(env | changes))
            self.assertEqual(result.returncode != 0, bool(result.stderr), result.stderr)
            return result.stderr

        self.assertEqual(refusal(), "")
        self.assertEqual(refusal(TARGET_SIZE="5"), "")
        self.assertEqual(refusal(SHRUNK_FROM="5", SHRUNK_AT="1"), "")

        for has_more_members in [
            {"INSTALLED_SIZE": "5"},
            {"SHRUNK_FROM": "5", "SHRUNK_AT": str(int(time.time()))},
            {"FIRST_SURPLUS_HOST": RESOLVABLE_HOST},
        ]:
            self.assertIn("would remove members", refusal(**has_more_members))

        self.assertIn("would create or restore", refusal(MAY_BOOTSTRAP="true"))
        url = self.start_node("first", self.unused_url())
        self.assertEqual(refusal(MAY_BOOTSTRAP="true", PROBE_URLS=f"{url}/livez/running"), "")

    def test_a_volume_of_etcd_is_refused(self):
        (self.folder / "first/data/member").mkdir(parents=True)
        result = self.run_script("prepare", DATA="first")
        self.assertEqual(result.returncode, 1)
        self.assertIn("the data of an etcd", result.stderr)
