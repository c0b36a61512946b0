"""What processes and their folders consume."""

import math
import os
import platform
import re
import time
from dataclasses import dataclass
from pathlib import Path

from launcher.processes import Failure

# The kind of Linux CPU clock that counts the time on a CPU in nanoseconds.
CPUCLOCK_SCHED = 2
# The unit of `st_blocks`.
STAT_BLOCK_BYTES = 512


@dataclass(frozen=True)
class Usage:
    """What all nodes have consumed."""

    cpu_seconds: float
    written_bytes: int

    def __sub__(self, earlier: "Usage") -> "Usage":
        return Usage(
            self.cpu_seconds - earlier.cpu_seconds, self.written_bytes - earlier.written_bytes
        )


def cpu_seconds(pid: int) -> float:
    """Reads the CPU clock of a process, because /proc counts only hundredths of a second."""
    # Python lacks clock_getcpuclockid, so this builds the clock's ID as Linux does: the inverted
    # PID, followed by three bits for the kind of clock.
    clock_id = ~pid << 3 | CPUCLOCK_SCHED
    return time.clock_gettime(clock_id)


def describe_machine() -> str:
    """The processor and the number of its cores, on which the ratios of a benchmark depend."""
    # Not every architecture reports a model.
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return f"{model[1] if model else platform.machine()}, {len(os.sched_getaffinity(0))} cores"


def context_switches(pid: int) -> dict[str, int]:
    """The voluntary and involuntary context switches of each thread, by its ID.

    A sum could decrease, because the count of a thread disappears when the thread ends.
    """
    counts = {}
    for thread in Path(f"/proc/{pid}/task").iterdir():
        try:
            lines = (thread / "status").read_text().splitlines()
        except (FileNotFoundError, ProcessLookupError):
            continue
        # This also matches `nonvoluntary_ctxt_switches:`.
        counts[thread.name] = sum(
            int(line.split()[1]) for line in lines if "voluntary_ctxt_switches:" in line
        )
    return counts


def proc_field(pid: int, file: str, name: str) -> int:
    """The number after `name:` in /proc/PID/FILE. An exited process lacks the memory fields."""
    for line in Path(f"/proc/{pid}/{file}").read_text().splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split()[1])
    raise Failure(f"process {pid} has exited")


def disk_mb(folder: Path) -> float:
    return _disk_bytes(folder) / 1e6


def disk_mib(folder: Path) -> int:
    """Rounded up, as by `du -m`."""
    return math.ceil(_disk_bytes(folder) / 2**20)


def _disk_bytes(folder: Path) -> int:
    """The space that the files occupy. A running node may delete some meanwhile."""
    blocks = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            try:
                blocks += Path(parent, name).stat().st_blocks
            except FileNotFoundError:
                continue
    return blocks * STAT_BLOCK_BYTES
