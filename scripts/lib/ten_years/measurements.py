"""Measures what the servers use."""

import os
import re
from contextlib import suppress
from pathlib import Path

from bench.usage import proc_field

from .growth import Kind, Sample
from .health import series_of
from .system import Server

# As in etcd, these series appear with the first success or failure of each type of request, which
# for a rare failure can be in any year. The types are a fixed list.
REQUEST_TYPE_LABELS = re.compile(
    r'(?<=^etcd_server_request_duration_seconds)(\w*\{)type="[A-Za-z]+",success="(?:true|false)"'
)


def of_server(name: str, server: Server) -> Sample:
    pid = server.process.pid
    return {
        # Pages of the program itself depend on what else the machine does.
        (name, Kind.MEMORY): proc_field(pid, "status", "RssAnon"),
        (name, Kind.DESCRIPTORS): len(os.listdir(f"/proc/{pid}/fd")),
        (name, Kind.THREADS): proc_field(pid, "status", "Threads"),
        (name, Kind.SERIES): _count_series(server.get("/metrics") or ""),
    }


def _count_series(metrics: str) -> int:
    names = (series.rsplit(" ", 1)[0] for series in series_of(metrics))
    return len({REQUEST_TYPE_LABELS.sub(r"\1", name) for name in names})


def of_directory(name: str, directory: Path) -> Sample:
    """The logs of the nodes are listed separately, because their large files would hide others."""
    sizes: dict[str, list[int]] = {f"{name}/": []}
    for parent, subdirectories, files in os.walk(directory):
        subject = f"{name}/*/wal/" if Path(parent).name == "wal" else f"{name}/"
        for entry in subdirectories + files:
            # A running node may delete files meanwhile.
            with suppress(FileNotFoundError):
                sizes.setdefault(subject, []).append(Path(parent, entry).stat().st_size)

    sample: Sample = {}
    for subject, of_subject in sizes.items():
        sample[subject, Kind.FILES] = len(of_subject)
        sample[subject, Kind.SIZE] = sum(of_subject) / 1024
    return sample
