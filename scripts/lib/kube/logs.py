"""Keeps the logs of a run."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from launcher.processes import ROOT, Processes, log_progress, temporary_folder

KEPT_LOGS = ROOT / "target/kubernetes-logs"


@contextmanager
def processes_with_kept_logs(name: str) -> Iterator[Processes]:
    """Provides the processes of a run, in a temporary folder.

    Leaves nothing behind, except the logs, which replace those of the last run of this name.
    """
    kept = KEPT_LOGS / name
    with temporary_folder("kubernetes") as folder:
        # Without the caller's variables, which may name proxies or set flags.
        processes = Processes(folder, {"TZ": "UTC"})
        try:
            yield processes
        except Exception:
            log_progress(f"the logs are in {kept}")
            raise
        finally:
            processes.close()
            shutil.rmtree(kept, ignore_errors=True)
            processes.keep_logs(kept)
