"""A clock that all servers share, and that can jump ahead. See jumping_clock.c."""

import struct
import time
from pathlib import Path

from launcher.processes import output_of

SOURCE = Path(__file__).with_name("jumping_clock.c")
# The layout of `struct jumps`.
LAST_INDEX = struct.Struct("q")
ENTRY = struct.Struct("qq")
JUMPS_MAX = 4096
PLANTED_LEAK_BYTES = 1024


class JumpingClock:
    def __init__(self, folder: Path, has_planted_leak: bool) -> None:
        library = folder / "jumping_clock.so"
        leak = [f"-DLEAKED_BYTES={PLANTED_LEAK_BYTES}"] if has_planted_leak else []
        output_of(["cc", "-O2", "-shared", "-fPIC", *leak, "-o", library, SOURCE, "-ldl"])

        self._file = folder / "jumps"
        self._file.write_bytes(bytes(LAST_INDEX.size + ENTRY.size * (JUMPS_MAX + 1)))
        self._jump_count = 0
        self._offset_seconds = 0
        # The variables that make a program use this clock.
        self.environment = {"LD_PRELOAD": str(library), "JUMPING_CLOCK_FILE": str(self._file)}

    def jump(self, seconds: int) -> None:
        assert self._jump_count < JUMPS_MAX
        self._jump_count += 1
        self._offset_seconds += seconds

        # The entry must be complete before the index refers to it.
        with self._file.open("r+b", buffering=0) as file:
            file.seek(LAST_INDEX.size + ENTRY.size * self._jump_count)
            file.write(ENTRY.pack(time.time_ns(), self._offset_seconds))
            file.seek(0)
            file.write(LAST_INDEX.pack(self._jump_count))
