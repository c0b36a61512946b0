"""Measures what the servers use."""

import os
import re
from contextlib import suppress
from pathlib import Path

from bench.usage import proc_field

from .growth import Kind, Sample
from .health import series_of
from .system import Server

# A series with these labels appears with the first request that has its outcome, which for a rare
# failure can be in any year. The values come from fixed lists, so they cannot add up.
OUTCOME_LABELS = [
    re.compile(r'^(etcd_server_request_duration_seconds\w*\{)type="[A-Za-z]+",success="[a-z]+"'),
    re.compile(r'^(quorate_web_http_requests_total\{.*),status="\d{3}"'),
]


def of_server(name: str, server: Server) -> Sample:
    pid = server.process.pid
    return {
        # Pages of the program itself depend on what else the machine does.
        (name, Kind.MEMORY): proc_field(pid, "status", "RssAnon"),
        (name, Kind.DESCRIPTORS): len(os.listdir(f"/proc/{pid}/fd")),
        (name, Kind.THREADS): proc_field(pid, "status", "Threads"),
        (name, Kind.SERIES): count_series(server.get("/metrics") or ""),
    }


def count_series(metrics: str) -> int:
    """Series that differ only in `OUTCOME_LABELS` count once."""
    names = {series.rsplit(" ", 1)[0] for series in series_of(metrics)}
    for labels in OUTCOME_LABELS:
        names = {labels.sub(r"\1", name) for name in names}
    return len(names)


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
