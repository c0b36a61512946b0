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
    log_folder = KEPT_LOGS / name
    with temporary_folder("kubernetes") as folder:
        # The caller's environment is not inherited, because it may name proxies or set flags.
        processes = Processes(folder, {"TZ": "UTC"})
        try:
            yield processes
        except Exception:
            log_progress(f"the logs are in {log_folder}")
            raise
        finally:
            processes.close()
            shutil.rmtree(log_folder, ignore_errors=True)
            processes.keep_logs(log_folder)
