"""Tests of deploy/notices/generate, with a cargo that lists invented crates."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

GENERATE = Path(__file__).resolve().parents[1] / "notices/generate"


class Notices(unittest.TestCase):
    def setUp(self):
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.tree = self.home / "tree"
        self.tree.write_text("quorate v1.0.0 (/a checkout)|MIT|\n\n")
        (self.home / "cargo").write_text(f"#!/bin/sh\ncat '{self.tree}'\n")
        (self.home / "cargo").chmod(0o755)

    def add_crate(self, name, licence, files):
        with self.tree.open("a") as tree:
            tree.write(f"{name} v1.0.0|{licence}|\n{name} v1.0.0|{licence}| (*)\n")
        for file, text in ({"Cargo.toml": ""} | files).items():
            path = self.home / f"registry/src/index/{name}-1.0.0" / file
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def generate(self):
        env = os.environ | {"CARGO_HOME": self.home, "PATH": f"{self.home}:{os.environ['PATH']}"}
        return subprocess.run([GENERATE], env=env, text=True, capture_output=True, check=False)

    def test_each_text_appears_once_below_its_crates(self):
        self.add_crate("one", "MIT", {"LICENSE": "shared text", "NOTICE.txt": "a notice"})
        self.add_crate("two", "MIT", {"COPYING": "shared\n  text", "c/lib/LICENSE": "vendored"})

        notices = self.generate().stdout
        self.assertIn(":\n  one 1.0.0\n  two 1.0.0\n\nshared text\n", notices)
        self.assertIn(":\n  one 1.0.0\n\na notice\n", notices)
        self.assertIn(":\n  two 1.0.0\n\nvendored\n", notices)
        self.assertIn("The Rust Project Developers", notices)

    def test_a_crate_without_a_licence_file_gets_the_apache_license_or_a_supplied_notice(self):
        self.add_crate("dual", "MIT OR Apache-2.0", {})
        self.add_crate("tonic-prost", "MIT", {})

        notices = self.generate().stdout
        self.assertRegex(notices, r"\n  dual 1.0.0\n\s+Apache License\n")
        self.assertIn("  tonic-prost 1.0.0\n\nMIT License\n\nCopyright 2025 gRPC", notices)

    def test_any_other_crate_without_a_licence_file_is_an_error(self):
        # Neither of these files is the licence of the crate itself.
        files = {"NOTICE": "a notice", "c/LICENSE": "vendored"}
        for licence in ["MIT", "MIT AND Apache-2.0"]:
            self.tree.write_text("")
            self.add_crate("bare", licence, files)
            self.add_crate("later", "MIT", {"LICENSE": "a text"})

            result = self.generate()
            self.assertEqual((result.returncode, result.stdout), (1, ""))
            self.assertIn("deploy/notices/crates/bare", result.stderr)
