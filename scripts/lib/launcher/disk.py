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
        # Shows whether a cut works: an unsynced write to this file should be lost in it.
        self._control = folder / "control"
        self._filler = folder / "old-backups"
        self._is_frozen = False
        self._processes = processes
        # Cleanups run in reverse, so all processes have ended before this one runs.
        processes.cleanups.insert(0, self.unmount)

        self.folder.mkdir()
        with self._image.open("xb") as image:
            image.truncate(IMAGE_BYTES)
        _run("mkfs.ext4", "-q", "-b", str(PAGE_BYTES), "-E", "lazy_itable_init=0", self._image)
        self._mount()
        _write_durably(self._control, SYNCED)

    def unmount(self) -> None:
        """Also frees the loop device."""
        if self.folder.is_mount():
            _run("umount", self.folder)

    @property
    def available_bytes(self) -> int:
        """As `df` shows them: without the blocks that ext4 keeps for root."""
        return shutil.disk_usage(self.folder).free

    def fill_as_user(self) -> None:
        """Fills the disk, except for the blocks that ext4 keeps for root."""
        with self._filler.open("ab") as filler:
            os.posix_fallocate(filler.fileno(), 0, self.available_bytes)

    def fill(self) -> None:
        """Fills the disk, including the blocks reserved for root, because the nodes run as root."""
        with self._filler.open("ab") as filler:
            step = 1 << 28
            while step >= 4096:
                try:
                    os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, step)
                except OSError:
                    step //= 4

    def free(self) -> None:
        self._filler.unlink()

    def free_until(self, available_bytes: int) -> None:
        while self.available_bytes < available_bytes:
            os.truncate(self._filler, self._filler.stat().st_size - MEGABYTE)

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

    def cut(self) -> None:
        """Simulates a power cut. All operations on the disk then fail until `power_on`."""
        with self._control.open("r+b", buffering=0) as control:
            if os.fstat(control.fileno()).st_dev == self._image.stat().st_dev:
                raise Undecided(
                    f"{self.folder} is not mounted, so a cut would hit the machine's own disk"
                )
            control.write(UNSYNCED)
            fcntl.ioctl(control, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))

    def power_on(self) -> bool:
        """Mounts the disk again after a cut.

        Returns whether the cut has dropped the unsynced write to the control file.
        """
        self.unmount()
        self._mount()

        found = self._control.read_bytes()
        if found == UNSYNCED:
            _write_durably(self._control, SYNCED)
        elif found != SYNCED:
            raise Undecided(
                f"the file system has lost synced data: {self._control} contains {found!r}"
            )
        return found == SYNCED

    def _mount(self) -> None:
        # Both options keep ext4 from hiding a missing sync. By default, it flushes a file that is
        # renamed over another, and commits its journal every few seconds.
        _run(
            "mount", "-t", "ext4", "-o", "loop,noauto_da_alloc,commit=600", self._image, self.folder
        )


def _write_durably(path: Path, contents: bytes) -> None:
    with path.open("wb", buffering=0) as file:
        file.write(contents)
        os.fsync(file.fileno())


def _run(*command: str | Path) -> None:
    """Runs a command. A failure is the machine's fault, so the run neither passes nor fails."""
    try:
        output_of(command)
    except Failure as failure:
        raise Undecided(str(failure)) from None
