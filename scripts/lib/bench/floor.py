"""Measures the floor: the least that a replicated write can cost on this machine.

It runs crates/wal/examples/floor.rs, whose result has the same format as that of a load.
"""

import json
import subprocess
from pathlib import Path

from launcher.processes import ROOT, Failure, output_of

from .load import LoadResult


class FloorBenchmark:
    def __init__(self, folder: Path) -> None:
        """`folder` has to be on the disk that the nodes use."""
        self._program = folder / "floor"
        source = ROOT / "crates/wal/examples/floor.rs"
        output_of(["rustc", "--edition=2024", "-O", "-o", self._program, source])

    def measure(self, seconds: str) -> LoadResult:
        completed = subprocess.run(
            [self._program, seconds], cwd=self._program.parent, stdout=subprocess.PIPE, check=False
        )
        if completed.returncode != 0:
            raise Failure("the floor could not be measured")
        result: LoadResult = json.loads(completed.stdout)
        return result
