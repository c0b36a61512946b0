import contextlib
import io
import tempfile
import unittest
from pathlib import Path

from kube_bench.results import Results


class ResultsTest(unittest.TestCase):
    def test_a_later_run_replaces_only_what_it_measures_again(self) -> None:
        with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(io.StringIO()):
            file = Path(folder, "results.json")
            first = Results(file, keeps_saved_figures=True)
            # The keys name the systems being compared. "this" is the build of this tree.
            first.titles = {"etcd": "etcd", "this": "Quorate"}
            first.add(row="put", title="rate", system="etcd", value=400)
            first.add("put", "rate", "this", 600)
            first.add("put", "errors", "this", 1)
            first.add("leases", "written", "etcd", 0)
            first.add("leases", "written", "this", 0.5)

            later = Results(file, keeps_saved_figures=True)
            later.remove_figures(row="put", system="this")
            later.add("put", "rate", "this", 1000)

            self.assertEqual(
                later.table().splitlines(),
                [
                    "| row | figure | etcd | Quorate | ratio to etcd |",
                    "| --- | --- | --- | --- | --- |",
                    "| put | rate | 400 | 1,000 | 2.50 |",
                    "| leases | written | 0 | 0.500 |  |",
                ],
            )
            self.assertEqual(Results(file, keeps_saved_figures=False).rows, {})
