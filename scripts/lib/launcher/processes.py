"""The programs of a run: their folder, ports and logs, and waiting while they run."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

ROOT = Path(__file__).resolve().parents[3]
HOST = "127.0.0.1"
# This timeout only ends a run that is stuck, so it is far above what a busy machine needs.
WAIT_SECONDS_MAX = 240
POLL_SECONDS = 0.1
RESTARTS_MAX = 30
TERMINATE_SECONDS_MAX = 30
PORTS = range(15_000, 30_000)

T = TypeVar("T")


class Failure(Exception):
    """Ends the run. The message is for the user."""


class UsageError(Failure):
    """An argument names something that does not exist."""


class WaitTimeout(Failure):
    """A wait has timed out."""


class Undecided(Exception):
    """The run cannot prove anything, which is not the fault of a node."""


def log_progress(text: str) -> None:
    """Prints progress, with the time in UTC as in the logs."""
    sys.stderr.write(f"{time.strftime('%H:%M:%S', time.gmtime())}  {text}\n")


def output_of(command: Sequence[str | Path], env: dict[str, str] | None = None) -> str:
    """Runs a program that must succeed, and returns all that it printed."""
    completed = subprocess.run(
        command, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
    )
    if completed.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))} failed:\n{completed.stdout}")
    return completed.stdout


def stdout_of(
    command: Sequence[str | Path], cwd: Path | None = None, env: dict[str, str] | None = None
) -> str:
    """Returns the standard output of a script that must succeed, and that reports its own progress
    and errors.
    """
    completed = subprocess.run(
        command, cwd=cwd, env=env, stdout=subprocess.PIPE, text=True, check=False
    )
    if completed.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))} failed")
    return completed.stdout.removesuffix("\n")


def require_free(host: str, *ports: int) -> None:
    """Fails if a port is in use, because a load could then change the data of another program."""
    for port in ports:
        try:
            socket.create_server((host, port)).close()
        except OSError as error:
            raise Failure(f"cannot use port {port}: {error}") from None


class Process:
    """A program that can be started repeatedly, with one log."""

    def __init__(self, name: str, log: Path, env: Mapping[str, str], is_supervised: bool) -> None:
        self.name = name
        self.log = log
        self.env = dict(env)
        # Whether `check` restarts the program after an unexpected exit, instead of failing.
        self.is_supervised = is_supervised
        # Whether an exit is expected, so that `check` ignores it. Each start resets this.
        self.may_exit = False
        self.restarts = 0
        self.command: list[str] = []
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        if self._child is None or self.has_exited():
            raise Failure(f"{self.name} is not running:\n{self.last_lines()}")
        return self._child.pid

    @property
    def exit_code(self) -> int | None:
        return self._child.poll() if self._child else None

    def last_lines(self) -> str:
        if not self._child:
            return ""
        lines = self.log.read_text(errors="replace").splitlines()
        return "\n".join(lines[-10:])

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.env
            )
        self.may_exit = False

    def send(self, signal_number: signal.Signals) -> None:
        if self._child:
            self._child.send_signal(signal_number)

    def has_exited(self) -> bool:
        return self._child is None or self._child.poll() is not None

    def kill(self) -> None:
        self.may_exit = True
        if self._child:
            self._child.kill()
            self._child.wait()

    def terminate(self) -> None:
        """Gives the program time to stop its own children before it is killed."""
        if self._child:
            self._child.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._child.wait(TERMINATE_SECONDS_MAX)
        self.kill()

    def check(self) -> None:
        """Fails if the program has exited unexpectedly, or restarts it if it is supervised."""
        if self.may_exit or self._child is None or self._child.poll() is None:
            return
        if not self.is_supervised or self.restarts == RESTARTS_MAX:
            raise Failure(
                f"{self.name} exited with code {self._child.returncode}:\n{self.last_lines()}"
            )

        log_progress(f"  {self.name} exited, and is started again")
        self.restarts += 1
        self.start()


class Processes:
    """All programs of a run. Only for the main thread."""

    def __init__(self, folder: Path, env: Mapping[str, str] = os.environ) -> None:
        self.folder = folder
        self._env = env
        # The checks are called during every wait, and raise `Failure` to end the run.
        self.checks: list[Callable[[], None]] = []
        self.cleanups: list[Callable[[], None]] = []
        self._processes: list[Process] = []

    def add(self, name: str, is_supervised: bool = False) -> Process:
        process = Process(name, self.folder / f"{name}.log", self._env, is_supervised)
        self._processes.append(process)
        self.checks.append(process.check)
        self.cleanups.append(process.kill)
        return process

    def start(self, name: str, *command: object, **env: str) -> Process:
        process = self.add(name)
        process.command = [str(word) for word in command]
        process.env |= env
        process.start()
        return process

    def reserve_port(self) -> int:
        """Reserves a TCP port by holding the UDP port of the same number until the run ends.

        The Rust tests do the same (crates/process/src/ports.rs), so both can run at the same time.
        """
        for offset in range(len(PORTS)):
            # The factor makes processes with consecutive IDs start their search far apart.
            port = PORTS[(os.getpid() * 97 + offset) % len(PORTS)]
            reservation = socket.socket(type=socket.SOCK_DGRAM)
            try:
                reservation.bind((HOST, port))
                socket.create_server((HOST, port)).close()
            except OSError:
                reservation.close()
                continue
            self.cleanups.append(reservation.close)
            return port
        raise Failure(f"no port is free between {PORTS.start} and {PORTS.stop}")

    def wait_until(
        self,
        description: str,
        is_true: Callable[[], bool],
        poll_seconds: float = POLL_SECONDS,
        seconds_max: float = WAIT_SECONDS_MAX,
    ) -> None:
        self.poll(description, is_true, bool, poll_seconds, seconds_max)

    def poll(
        self,
        description: str,
        get_answer: Callable[[], T],
        is_final: Callable[[T], object] = bool,
        poll_seconds: float = POLL_SECONDS,
        seconds_max: float = WAIT_SECONDS_MAX,
        explain: Callable[[T], str] = lambda _: "",
    ) -> T:
        """Calls `get_answer` until `is_final` accepts an answer, and returns that answer.

        After a timeout, `explain` gets the last answer and completes the error message.
        """
        deadline = time.monotonic() + seconds_max
        while not is_final(answer := get_answer()):
            if time.monotonic() > deadline:
                raise WaitTimeout(
                    f"timed out after {seconds_max} s waiting until {description}{explain(answer)}"
                )
            self.sleep(poll_seconds)
        return answer

    def sleep(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (remaining_seconds := end - time.monotonic()) > 0:
            self.check()
            time.sleep(min(remaining_seconds, POLL_SECONDS))

    def check(self) -> None:
        for check in self.checks:
            check()

    def restarts(self) -> int:
        return sum(process.restarts for process in self._processes)

    def keep_logs(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for log in self.folder.glob("*.log"):
            shutil.copy(log, folder)

    def close(self) -> None:
        for cleanup in reversed(self.cleanups):
            cleanup()


def exit_on_signals() -> None:
    """Turns the first signal into an exception, and ignores later ones, which would interrupt the
    cleanup.
    """
    signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

    def handle_signal(received: int, _frame: object) -> None:
        for signal_number in signals:
            signal.signal(signal_number, signal.SIG_IGN)
        # The shell's convention for a process that a signal has ended.
        sys.exit(128 + received)

    for signal_number in signals:
        signal.signal(signal_number, handle_signal)


@contextmanager
def temporary_folder(name: str, parent: Path | None = None) -> Iterator[Path]:
    # /tmp may be in memory, where a sync costs nothing.
    with tempfile.TemporaryDirectory(
        prefix=f"quorate-{name}.", dir=parent or os.environ.get("TMPDIR") or "/var/tmp"
    ) as folder:
        yield Path(folder).resolve()


@contextmanager
def temporary_processes(
    name: str, env: Mapping[str, str] = os.environ, logs: Path | None = None
) -> Iterator[Processes]:
    """Leaves neither programs nor files behind, except for copies of the logs in `logs`."""
    with temporary_folder(name) as folder, closing(Processes(folder, env)) as processes:
        try:
            yield processes
        finally:
            if logs:
                processes.keep_logs(logs)
