"""Counts changes of files with inotify.

A power cut right after a change hits short windows that a cut at a random time would miss.
"""

import ctypes
import errno
import os
import select
import struct
from pathlib import Path

IN_MODIFY = 0x2
IN_MOVED_TO = 0x80
IN_CREATE = 0x100
IN_DELETE = 0x200
# `struct inotify_event`, whose last field is the length of the name that follows.
EVENT_HEADER = struct.Struct("iIII")


class FileChanges:
    """Watches the folders that exist below `root` now."""

    def __init__(self, root: Path) -> None:
        libc = ctypes.CDLL(None, use_errno=True)
        self._change_count = 0
        self._descriptor = libc.inotify_init1(os.O_CLOEXEC)
        if self._descriptor < 0:
            raise OSError(ctypes.get_errno(), "cannot use inotify")

        for folder, _, _ in os.walk(root):
            watch = libc.inotify_add_watch(
                self._descriptor,
                os.fsencode(folder),
                IN_MODIFY | IN_MOVED_TO | IN_CREATE | IN_DELETE,
            )
            if watch < 0 and ctypes.get_errno() != errno.ENOENT:
                raise OSError(ctypes.get_errno(), f"cannot watch {folder}")

    def wait_for_count(self, count: int, quiet_seconds: float) -> bool:
        """Waits for `count` changes in total. Returns False if none comes for `quiet_seconds`."""
        while (
            self._change_count < count
            and select.select([self._descriptor], [], [], quiet_seconds)[0]
        ):
            events = os.read(self._descriptor, 1 << 16)
            while events:
                name_bytes = EVENT_HEADER.unpack_from(events)[-1]
                events = events[EVENT_HEADER.size + name_bytes :]
                self._change_count += 1
        return self._change_count >= count

    def close(self) -> None:
        os.close(self._descriptor)
