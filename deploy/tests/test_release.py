"""Tests of the packaging in scripts/release, with stand-ins for all that would be compiled."""

import gzip
import os
import shutil
import subprocess
import tarfile
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = 'case $1 in --version) echo "quorate 1.2.3 (abc)" ;; *) echo "$0 $*" ;; esac'
STAND_INS = {
    "program": PROGRAM,
    "bin/cargo": 'echo "$1" >>calls; [ "$1" != build ] && [ -z "${CARGO_FAILS:-}" ]',
    "bin/docker": "exit 1",
    "bin/git": "echo 'Thu, 1 Jan 2026 00:00:00 +0000'",
    "deploy/notices/generate": "echo notices",
    "scripts/helpers/package-manual": 'mkdir -p "$1"',
    "scripts/reference": 'mkdir -p "$2" && echo "… NAME,…" >"$2/quorate.1"',
}


class TestInFolder(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def write_script(self, name, text):
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)

    def run_program(self, *command, **env):
        env = os.environ | {"PATH": f"{self.folder}/bin:{os.environ['PATH']}"} | env
        return subprocess.run(
            command, cwd=self.folder, env=env, text=True, capture_output=True, check=False
        )


class Packaging(TestInFolder):
    def setUp(self):
        super().setUp()
        for name, text in STAND_INS.items():
            self.write_script(name, text)
        for name in ["debian", "observe", "systemd"]:
            shutil.copytree(ROOT / "deploy" / name, self.folder / "deploy" / name)
        shutil.copy(ROOT / "scripts/release", self.folder / "scripts")
        (self.folder / "Cargo.toml").write_text('[workspace.package]\nversion = "1.2.3"\n')

    def release(self, *arguments, **env):
        return self.run_program("scripts/release", *arguments, MAINTAINER="A <a@b.example>", **env)

    def test_the_tarball_and_the_package_have_notices_completions_and_plain_man_pages(self):
        result = self.release("--binary", "program")
        self.assertEqual(result.returncode, 0, result.stderr)
        out = self.folder / "target/release-1.2.3"

        with tarfile.open(next(out.glob("*.tar.gz"))) as tarball:
            names = [name.partition("/")[2] for name in tarball.getnames()]
        self.assertIn("usr/share/doc/quorate/copyright", names)

        self.run_program("dpkg-deb", "--raw-extract", next(out.glob("*.deb")), "package")
        share = self.folder / "package/usr/share"
        self.assertEqual((share / "doc/quorate/copyright").read_text(), "notices\n")
        changelog = gzip.decompress((share / "doc/quorate/changelog.gz").read_bytes())
        self.assertTrue(changelog.startswith(b"quorate (1.2.3) "))
        completion = (share / "bash-completion/completions/kv-client").read_text()
        self.assertIn("/kv-client completion bash", completion)
        man_page = gzip.decompress((share / "man/man1/quorate.1.gz").read_bytes())
        self.assertEqual(man_page, b"\\&... NAME,\\&...\n")
        self.assertTrue((self.folder / "package/DEBIAN/prerm").exists())

    def test_the_package_requires_the_glibc_that_the_program_uses(self):
        self.write_script("program", f"{PROGRAM} # GLIBC_2.9 GLIBC_2.30 GLIBC_2.2.5")
        self.assertEqual(self.release("--binary", "program").returncode, 0)

        package = next(self.folder.glob("target/release-1.2.3/*.deb"))
        depends = self.run_program("dpkg-deb", "--field", package, "Depends").stdout
        self.assertIn("libc6 (>= 2.30)", depends)

    def test_a_portable_release_leaves_nothing_out(self):
        result = self.release("--portable", "--binary", "program")
        self.assertEqual(result.returncode, 1)
        self.assertIn("--portable would have no image", result.stderr)
        self.assertFalse((self.folder / "target").exists())

    def test_a_portable_release_has_no_checksums_if_its_package_fails(self):
        self.write_script("bin/docker", "true")
        self.write_script("scripts/image", "true")
        self.write_script("scripts/helpers/with-old-glibc", 'echo "$1 ${2##*.}"; exit 1')

        result = self.release("--portable", "--binary", "program")
        self.assertEqual((result.returncode, result.stdout), (1, "try deb\n"))
        self.assertEqual(list(self.folder.glob("target/release-1.2.3/*.sha256")), [])

    def test_a_missing_tool_is_noticed_before_the_build(self):
        self.assertNotEqual(self.release(CARGO_FAILS="1").returncode, 0)
        self.assertEqual((self.folder / "calls").read_text().split(), ["sbom", "install"])

    def test_the_profile_outlasts_a_failure(self):
        script = '. scripts/release; build_with_profile() { touch "$1/data"; }; package'
        self.assertNotEqual(self.run_program("bash", "-c", script).returncode, 0)
        self.assertEqual(len(list(self.folder.glob("target/profile.*/data"))), 1)

    def test_an_instrumented_program_or_another_version_is_refused(self):
        for text, cause in [
            (f"{PROGRAM} # LLVM_PROFILE_FILE", "is instrumented"),
            ("echo quorate 1.2.30", "is not quorate 1.2.3"),
        ]:
            self.write_script("program", text)
            result = self.release("--binary", "program")
            self.assertEqual(result.returncode, 1)
            self.assertIn(cause, result.stderr)


class MaintainerScripts(TestInFolder):
    def calls_of(self, script, *arguments):
        """What a script asks of systemd, on a machine where that seems to run."""
        for name in ["systemctl", "deb-systemd-invoke"]:
            self.write_script(f"bin/{name}", 'echo "$*"')
        text = (ROOT / "deploy/debian" / script).read_text().replace("/run/systemd/system", ".")

        result = self.run_program("sh", "-c", text, script, *arguments)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout.splitlines()

    def test_removal_stops_every_service(self):
        units = [f"stop {unit.name}" for unit in (ROOT / "deploy/systemd").glob("*.service")]
        self.assertCountEqual(self.calls_of("prerm", "remove"), units)

    def test_a_shutdown_stops_the_web_app_before_its_balancer(self):
        unit = (ROOT / "deploy/systemd/quorate-web.service").read_text()
        self.assertIn("After=quorate-balancer.service", unit.splitlines())

    def test_only_a_purge_disables_the_services(self):
        units = [unit.name for unit in (ROOT / "deploy/systemd").glob("*.service")]
        enabled = self.folder / "etc/systemd/system/multi-user.target.wants"
        enabled.mkdir(parents=True)
        for unit in [*units, "other.service"]:
            (enabled / unit).symlink_to(f"missing/{unit}")

        postrm = ["env", f"DPKG_ROOT={self.folder}", "sh", ROOT / "deploy/debian/postrm"]
        subprocess.run([*postrm, "remove"], check=True)
        self.assertCountEqual(os.listdir(enabled), [*units, "other.service"])
        subprocess.run([*postrm, "purge"], check=True)
        self.assertEqual(os.listdir(enabled), ["other.service"])

    def test_an_upgrade_stops_and_restarts_nothing(self):
        calls = [
            *self.calls_of("prerm", "upgrade", "1.2.4"),
            *self.calls_of("postrm", "upgrade", "1.2.4"),
            *self.calls_of("postinst", "configure", "1.2.3"),
        ]
        self.assertEqual(calls, ["--system daemon-reload"])
