"""ext4 on a loop device, which can be filled, frozen or lose its power.

A power cut shuts the file system down without writing its journal or its dirty pages. What the
device has received stays, as on a disk without a volatile cache.
"""

import ctypes
import fcntl
import os
import shutil
import struct
from pathlib import Path
from random import Random

from .processes import Failure, Processes, Undecided, output_of

MEGABYTE = 1_000_000
IMAGE_BYTES = 1 << 30
PAGE_BYTES = 4096
EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2
SYNC_FILE_RANGE_WRITE_AND_WAIT = 7
SYNCED = b"synced  "
UNSYNCED = b"unsynced"


class Disk:
    def __init__(self, folder: Path, processes: Processes) -> None:
        self.folder = folder
        self._image = folder.with_suffix(".image")
        # Verifies the simulated power cut, which should lose an unsynced write to this file.
        self._marker_file = folder / "control"
        self._filler_file = folder / "old-backups"
        self._is_frozen = False
        self._processes = processes
        # Cleanups run in reverse, so all processes have ended before this one runs.
        processes.cleanups.insert(0, self.unmount)

        self.folder.mkdir()
        with self._image.open("xb") as image:
            image.truncate(IMAGE_BYTES)
        _run_disk_tool(
            "mkfs.ext4", "-q", "-b", str(PAGE_BYTES), "-E", "lazy_itable_init=0", self._image
        )
        self._mount()
        _write_durably(self._marker_file, SYNCED)

    def unmount(self) -> None:
        """Also frees the loop device."""
        if self.folder.is_mount():
            _run_disk_tool("umount", self.folder)

    @property
    def available_bytes(self) -> int:
        """As `df` shows them: without the blocks that ext4 keeps for root."""
        return shutil.disk_usage(self.folder).free

    def fill_as_user(self) -> None:
        """Fills the disk, except for the blocks that ext4 keeps for root."""
        with self._filler_file.open("ab") as filler:
            os.posix_fallocate(filler.fileno(), 0, self.available_bytes)

    def fill(self) -> None:
        """Fills the disk, including the blocks reserved for root, because the nodes run as root."""
        with self._filler_file.open("ab") as filler:
            # Allocates ever smaller pieces, until not even one page fits.
            step = 1 << 28
            while step >= PAGE_BYTES:
                try:
                    os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, step)
                except OSError:
                    step //= 4

    def free(self) -> None:
        self._filler_file.unlink()

    def free_until(self, available_bytes: int) -> None:
        while self.available_bytes < available_bytes:
            os.truncate(self._filler_file, self._filler_file.stat().st_size - MEGABYTE)

    def freeze(self) -> None:
        # This cleanup runs before the processes are killed, because they cannot exit while they
        # wait for a frozen disk.
        self._processes.cleanups.append(self.thaw)
        output_of(["fsfreeze", "--freeze", self.folder])
        self._is_frozen = True

    def thaw(self) -> None:
        if self._is_frozen:
            output_of(["fsfreeze", "--unfreeze", self.folder])
        self._is_frozen = False

    def write_some_pages(self, random: Random) -> None:
        """Writes a random half of each file's dirty pages, as the kernel may do at any time."""
        sync_file_range = ctypes.CDLL(None, use_errno=True).sync_file_range
        sync_file_range.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]
        for path in sorted(filter(Path.is_file, self.folder.rglob("*"))):
            step = PAGE_BYTES * random.choice([1, 4, 64])
            with path.open("rb") as file:
                for offset in range(0, path.stat().st_size, step):
                    # sync_file_range returns 0 on success.
                    if random.random() < 0.5 and sync_file_range(
                        file.fileno(), offset, step, SYNC_FILE_RANGE_WRITE_AND_WAIT
                    ):
                        raise Undecided(
                            f"cannot write pages of {path}: {os.strerror(ctypes.get_errno())}"
                        )

    def commit_journal(self) -> None:
        """Makes all renames and deletions durable, but not the contents of files, as a sync by any
        other program does.
        """
        _write_durably(self.folder / "other", SYNCED)

    def cut_power(self) -> None:
        """Simulates a power cut. All operations on the disk then fail until `power_on`."""
        with self._marker_file.open("r+b", buffering=0) as marker:
            is_on_host_disk = os.fstat(marker.fileno()).st_dev == self._image.stat().st_dev
            if is_on_host_disk:
                raise Undecided(
                    f"{self.folder} is not mounted, so a cut would hit the machine's own disk"
                )
            marker.write(UNSYNCED)
            fcntl.ioctl(marker, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))

    def power_on(self) -> bool:
        """Mounts the disk again after a cut.

        Returns whether the cut has dropped the unsynced write to the marker file.
        """
        self.unmount()
        self._mount()

        contents = self._marker_file.read_bytes()
        if contents == UNSYNCED:
            _write_durably(self._marker_file, SYNCED)
        elif contents != SYNCED:
            raise Undecided(
                f"the file system has lost synced data: {self._marker_file} contains {contents!r}"
            )
        return contents == SYNCED

    def _mount(self) -> None:
        # Both options keep ext4 from hiding a missing sync. By default, it flushes a file that is
        # renamed over another, and commits its journal every few seconds.
        _run_disk_tool(
            "mount", "-t", "ext4", "-o", "loop,noauto_da_alloc,commit=600", self._image, self.folder
        )


def _write_durably(path: Path, contents: bytes) -> None:
    with path.open("wb", buffering=0) as file:
        file.write(contents)
        os.fsync(file.fileno())


def _run_disk_tool(*command: str | Path) -> None:
    """Runs a command. A failure is the machine's fault, so the run neither passes nor fails."""
    try:
        output_of(command)
    except Failure as failure:
        raise Undecided(str(failure)) from None
