"""The programs of a run: their folder, ports and logs, and waiting while they run."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
KEPT_LOGS = ROOT / "target/kubernetes-logs"
HOST = "127.0.0.1"
# Only ends a run that is stuck, so it is far above what a busy machine needs.
WAIT_SECONDS_MAX = 240
POLL_SECONDS = 0.1
RESTARTS_MAX = 30
PORTS = range(15_000, 30_000)


class Failure(Exception):
    """Ends the run. The message is for the user."""


class Stuck(Failure):
    """A wait has timed out."""


def say(text: str) -> None:
    """Prints progress, with the time in UTC as in the logs."""
    sys.stderr.write(f"{time.strftime('%H:%M:%S', time.gmtime())}  {text}\n")


def output_of(command: Sequence[str | Path], env: dict[str, str] | None = None) -> str:
    """Runs a program that must succeed, and returns all that it printed."""
    done = subprocess.run(command, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if done.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))} failed:\n{done.stdout}")
    return done.stdout


class Process:
    """A program that can be started repeatedly, with one log."""

    def __init__(self, name: str, log: Path, is_supervised: bool) -> None:
        self.name = name
        self.log = log
        self.is_supervised = is_supervised
        self.may_exit = False
        self.restarts = 0
        self.command: list[str] = []
        self._child: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.log.open("ab") as log:
            # Without the caller's variables, which may name proxies or set flags.
            self._child = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env={"TZ": "UTC"})
        self.may_exit = False

    def send(self, number: signal.Signals) -> None:
        if self._child:
            self._child.send_signal(number)

    def has_exited(self) -> bool:
        return self._child is None or self._child.poll() is not None

    def kill(self) -> None:
        self.may_exit = True
        if self._child:
            self._child.kill()
            self._child.wait()

    def check(self) -> None:
        """Fails if the program has exited unasked, or starts it again as a kubelet would."""
        if self.may_exit or self._child is None or self._child.poll() is None:
            return
        if not self.is_supervised or self.restarts == RESTARTS_MAX:
            last_lines = "\n".join(self.log.read_text(errors="replace").splitlines()[-10:])
            raise Failure(f"{self.name} exited with code {self._child.returncode}:\n{last_lines}")
        say(f"  {self.name} exited, and is started again")
        self.restarts += 1
        self.start()


class Processes:
    """All programs of a run. Only for the main thread."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # They raise `Failure`, and are called during every wait.
        self.checks: list[Callable[[], None]] = []
        self.cleanups: list[Callable[[], None]] = []
        self._all: list[Process] = []

    def add(self, name: str, is_supervised: bool = False) -> Process:
        process = Process(name, self.folder / f"{name}.log", is_supervised)
        self._all.append(process)
        self.checks.append(process.check)
        self.cleanups.append(process.kill)
        return process

    def reserve_port(self) -> int:
        """Follows crates/process/src/ports.rs, so that tests can run at the same time."""
        for offset in range(len(PORTS)):
            port = PORTS[(os.getpid() * 97 + offset) % len(PORTS)]
            marker = socket.socket(type=socket.SOCK_DGRAM)
            try:
                marker.bind((HOST, port))
                socket.create_server((HOST, port)).close()
            except OSError:
                marker.close()
                continue
            self.cleanups.append(marker.close)
            return port
        raise Failure(f"no port is free between {PORTS.start} and {PORTS.stop}")

    def wait_until(self, what: str, is_true: Callable[[], bool], poll_seconds: float = POLL_SECONDS) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not is_true():
            if time.monotonic() > deadline:
                raise Stuck(f"waited {WAIT_SECONDS_MAX} s in vain until {what}")
            self.sleep(poll_seconds)

    def sleep(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for check in self.checks:
                check()
            time.sleep(POLL_SECONDS)

    def restarts(self) -> int:
        return sum(process.restarts for process in self._all)

    def close(self) -> None:
        for cleanup in reversed(self.cleanups):
            cleanup()


def exit_on_signals() -> None:
    """Turns the first signal into an exception, and ignores later ones, which would interrupt the cleanup."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

    def leave(received: int, _frame: object) -> None:
        for number in numbers:
            signal.signal(number, signal.SIG_IGN)
        sys.exit(128 + received)

    for number in numbers:
        signal.signal(number, leave)


@contextmanager
def running(name: str) -> Iterator[Processes]:
    """Leaves nothing behind, except the logs, which replace those of the last run of this name."""
    # /tmp may be in memory, where a sync costs nothing.
    folder = Path(tempfile.mkdtemp(prefix="quorate-kubernetes.", dir=os.environ.get("TMPDIR", "/var/tmp"))).resolve()
    processes = Processes(folder)
    kept = KEPT_LOGS / name
    try:
        yield processes
    except Exception:
        say(f"the logs are in {kept}")
        raise
    finally:
        processes.close()
        shutil.rmtree(kept, ignore_errors=True)
        kept.mkdir(parents=True)
        for log in folder.glob("*.log"):
            shutil.copy(log, kept)
        shutil.rmtree(folder)
