"""How scripts/lib/cluster.sh finds a release.

It runs in a new repository, because a checkout may lack the history.
"""

import os
import unittest

from launcher.processes import ROOT, Failure, output_of, temporary_folder


class Releases(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = self.enterContext(temporary_folder("test"))
        self.run_in_repository(
            "git init && git config user.name test && git config user.email test@example.com"
        )
        self.run_in_repository(
            "git commit --allow-empty -m release && git tag -a v0.2.0 -m release && "
            "git commit --allow-empty -m later"
        )

    def run_in_repository(self, script: str) -> str:
        """Runs a shell script in the new repository, with the functions of cluster.sh."""
        command = [
            "bash",
            "-c",
            f'. "$0" && cd "$1" && {script}',
            ROOT / "scripts/lib/cluster.sh",
            self.folder,
        ]
        return output_of(command, {"PATH": os.environ["PATH"]}).strip()

    def test_the_first_releases_need_no_tags(self) -> None:
        for release, commit in {
            "0.1.0": "b429a3b",
            "0.1.1": "6e312c1",
            "0.1.2": "f8c20ba",
            "0.1.3": "199d55c",
            "0.1.4": "18f3d5f",
            "0.1.5": "883ae5f",
            "0.1.6": "8044a8f",
        }.items():
            self.assertRegex(
                self.run_in_repository(f"revision_of {release}"), f"^{commit}[0-9a-f]{{33}}$"
            )

    def test_a_release_shares_the_build_of_its_tag_and_its_commit(self) -> None:
        commit = self.run_in_repository("git rev-parse --short=12 HEAD~")
        binary = self.folder / f"target/revisions/quorate-{commit}-dist"
        binary.parent.mkdir(parents=True)
        binary.touch(mode=0o755)
        for name in ("0.2.0", "v0.2.0", "HEAD~", commit):
            self.assertEqual(self.run_in_repository(f"binary_of {name}"), str(binary))

    def test_an_unknown_release_is_refused(self) -> None:
        self.assertRaisesRegex(
            Failure,
            "there is no release or revision 0.1.7",
            self.run_in_repository,
            "binary_of 0.1.7",
        )
