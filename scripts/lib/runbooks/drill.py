"""A drill tests a runbook by causing its problem, and then following it as an operator would.

Well-behaved applications use the cluster meanwhile, and must be unharmed at the end. The only
exception is the history, if the advice has said that it discards it.
"""

import json
import os
import re
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from launcher import applications
from launcher.applications import UNDO_WARNING, Applications
from launcher.network import Network
from launcher.node import Flags, Node
from launcher.processes import Failure, Process, Processes, WaitTimeout, log_progress

from .book import Runbook
from .cluster import DrillCluster

# This timeout only ends a drill that is stuck.
WAIT_SECONDS_MAX = 90
POLL_SECONDS = 0.3
# A warning about the history counts only if it comes with one of these commands.
MAY_DISCARD_HISTORY = re.compile(r"quorate (compact|standby promote|snapshot restore)")


@dataclass(frozen=True)
class CommandResult:
    code: int
    stdout: str
    # Standard output, followed by standard error.
    text: str


@dataclass(frozen=True)
class Advice:
    """A command that Quorate or a runbook suggests, and the text that came with it."""

    text: str
    command: str


class Drill:
    def __init__(
        self,
        runbook: Runbook,
        processes: Processes,
        quorate: Path,
        network: Network | None,
        env: dict[str, str],
    ) -> None:
        self.runbook = runbook
        self.processes = processes
        self.folder = processes.folder
        self.quorate = quorate
        # The environment of the operator's shell.
        self.env = dict(env)
        # The codes of the findings whose commands have been run.
        self.followed_findings: set[str] = set()
        self._applications: Applications | None = None
        self._may_lose_history = False
        self._network = network
        self._last_output = ""

    def create_cluster(
        self,
        flags: Flags | None = None,
        *,
        size: int = 3,
        prefix: str = "n",
        has_network: bool = False,
        has_applications: bool = True,
    ) -> DrillCluster:
        """Creates a cluster without starting it, and points all later commands at it.

        With `has_network`, each member gets a network namespace, so that its links can be impaired.
        With `has_applications`, the applications start as soon as the cluster is ready.
        """
        names = [f"{prefix}{number + 1}" for number in range(size)]
        cluster = DrillCluster(
            self.processes,
            [str(self.quorate), "node"],
            names,
            self._network if has_network else None,
        )
        cluster.flags = flags or {}
        if has_applications:
            cluster.on_first_start = self.start_applications
        self.use_endpoints_of(cluster)
        return cluster

    def use_endpoints_of(self, cluster: DrillCluster) -> None:
        self.env["ETCDCTL_ENDPOINTS"] = cluster.endpoints

    @property
    def applications(self) -> Applications:
        if not self._applications:
            raise Failure("this drill has no applications")
        return self._applications

    def start_applications(self, cluster: DrillCluster, logs_in: bool = False) -> None:
        """With `logs_in`, they use the user that `add_application_user` has created."""
        self._applications = Applications(self.processes, lambda: cluster.nodes, logs_in)

    def move_applications(self, cluster: DrillCluster) -> None:
        """Gives the running applications other endpoints, as a proxy or DNS would."""
        self.applications.gateway.nodes = lambda: cluster.nodes

    def accept_loss_of_history(self) -> None:
        self._may_lose_history = True

    def add_application_user(self) -> None:
        user = applications.USER
        self.run_shell(
            f"quorate user add {user}:{applications.PASSWORD} && quorate role add {user} && "
            f"quorate role grant-permission {user} readwrite '' --prefix --yes && "
            f"quorate user grant-role {user} {user}"
        )

    def check_applications(self) -> None:
        """Fails if the applications have lost anything that the advice did not announce."""
        if self._applications:
            self._applications.check(self._may_lose_history)

    def wait_for_advice(self, code: str, command_pattern: str = "") -> Advice:
        """Waits until `quorate status` prints a finding with a command that matches the pattern."""

        def read_advice() -> Advice | None:
            status = json.loads(self.try_shell("quorate status -w json").stdout or "{}")
            text = self.try_shell("quorate status").stdout
            for problem in status.get("problems", []):
                if problem["code"] != code:
                    continue
                # Only the text has the connection flags. The JSON tells where the command begins.
                fix_end = re.escape(problem["fix"].split("`")[-1])
                printed = re.search(rf"\[{code}\]\n(?:  .*\n)*?  .*{fix_end} (.+)", text)
                if printed and re.search(command_pattern, printed[1]):
                    return Advice(printed[0], printed[1])
            return None

        advice = self.processes.poll(
            f"`quorate status` suggests a command for {code}",
            read_advice,
            poll_seconds=POLL_SECONDS,
            seconds_max=WAIT_SECONDS_MAX,
            explain=lambda _: f"\n{self._last_output}",
        )
        self._append_to_transcript()
        self.followed_findings.add(code)
        assert advice
        return advice

    def find_advice(self, output: str, beginning: str) -> Advice:
        """The command with this beginning in an output. It ends at a backquote or with its line."""
        found = re.search(rf"{re.escape(beginning)}[^`\n]*", output)
        if not found:
            raise Failure(f"the output does not suggest `{beginning}`:\n{output}")
        return Advice(output, found[0])

    def follow(
        self, advice: Advice, placeholders: Mapping[str, object] | None = None, *, code: int = 0
    ) -> str:
        """Runs a printed command in a terminal, confirms it if asked, and returns the output."""
        self._note_warning(advice)
        line = _fill_placeholders(advice.command, placeholders)
        keyboard, terminal = os.openpty()
        try:
            os.write(keyboard, b"y\n")
            # Without a controlling terminal, prompts use this one and not that of the real user.
            outcome = self.try_shell(f"{{ {line}; }} <{os.ttyname(terminal)}", is_detached=True)
        finally:
            os.close(keyboard)
            os.close(terminal)

        self._append_to_transcript()
        self.check(outcome.code == code, f"`{line}` has exited with {outcome.code}, not {code}")
        return outcome.text

    def follow_finding(self, code: str, command_pattern: str = "") -> str:
        return self.follow(self.wait_for_advice(code, command_pattern))

    def run_from_runbook(
        self,
        command: str,
        placeholders: Mapping[str, object] | None = None,
        *,
        link: str | None = None,
        code: int = 0,
        stdin: str = "",
    ) -> str:
        """Runs a command of the runbook once, and returns its output. It must exit with `code`.

        `placeholders` maps parts of the command to their replacements. With `link`, the command is
        in the section to which the runbook links.
        """
        self._note_warning(Advice(self.runbook.text_around(command, link), command))
        return self.run_shell(
            _fill_placeholders(self.runbook.require_command(command, link), placeholders),
            code=code,
            stdin=stdin,
        )

    def wait_for_output(
        self,
        command: str,
        *quotes: str,
        placeholders: Mapping[str, object] | None = None,
        pattern: str = "",
    ) -> str:
        """Runs a command of the runbook until it prints what the runbook quotes, and something that
        matches `pattern`.
        """
        line = _fill_placeholders(self.runbook.require_command(command), placeholders)
        patterns = [*(re.escape(self.runbook.require_mention(quote)) for quote in quotes), pattern]

        def matches_all_patterns() -> bool:
            text = self.try_shell(line).text
            return all(re.search(expected, text) for expected in patterns)

        self.wait(
            f"`{line}` shows {' and '.join(filter(None, [*quotes, pattern]))}", matches_all_patterns
        )
        self._append_to_transcript()
        return self._last_output

    def wait_for_status_problem(self, code: str, *culprits: Node) -> None:
        """Waits until `quorate status` reports a problem that the runbook names, and blames
        these members.
        """
        self.wait_for_output("quorate status", pattern=rf"\[{self.runbook.require_mention(code)}\]")
        if culprits:
            self.wait(
                f"{code} blames {' and '.join(node.name for node in culprits)}",
                lambda: self._culprit_names(code) == {node.name for node in culprits},
            )

    def wait_for_log(self, process: Process, quote: str) -> str:
        """Waits for a message that the runbook quotes, and returns its lines.

        The log file takes the place of journalctl and `kubectl logs`.
        """
        self.runbook.require_mention(quote)

        def has_message() -> bool:
            self._last_output = "".join(
                line
                for line in process.log.read_text(errors="replace").splitlines(keepends=True)
                if quote in line
            )
            return bool(self._last_output)

        self.wait(f"{process.name} has logged `{quote}`", has_message)
        self._append_to_transcript()
        return self._last_output

    def skip_command(self, command: str, equivalent: str) -> None:
        """Logs that a command of the runbook is not run, and counts it as covered.

        This is for commands that need systemd, Kubernetes or real hardware. `equivalent` says what
        takes their place.
        """
        log_progress(f"    not `{self.runbook.require_command(command)}`: {equivalent}")

    def run_shell(self, line: str, *, code: int = 0, stdin: str = "") -> str:
        """Runs a command that provokes or checks something, and so need not be in the runbook."""
        outcome = self.try_shell(line, stdin)
        self._append_to_transcript()
        self.check(outcome.code == code, f"`{line}` has exited with {outcome.code}, not {code}")
        return outcome.stdout

    def try_shell(self, line: str, stdin: str = "", is_detached: bool = False) -> CommandResult:
        """Runs a shell command, which may fail."""
        command = ["bash", "-c", line]
        try:
            completed = subprocess.run(
                command,
                input=stdin,
                env=self.env,
                cwd=self.folder,
                capture_output=True,
                text=True,
                timeout=WAIT_SECONDS_MAX,
                check=False,
                start_new_session=is_detached,
            )
        except subprocess.TimeoutExpired:
            raise WaitTimeout(f"`{line}` does not end") from None

        self._last_output = f"$ {line}\n{completed.stdout}{completed.stderr}"
        return CommandResult(
            completed.returncode, completed.stdout, completed.stdout + completed.stderr
        )

    def check(self, is_true: object, failure_message: str) -> None:
        if not is_true:
            raise Failure(f"{failure_message}\n{self._last_output}")

    def wait(
        self, what: str, is_true: Callable[[], bool], poll_seconds: float = POLL_SECONDS
    ) -> None:
        self.processes.poll(
            what, is_true, bool, poll_seconds, WAIT_SECONDS_MAX, lambda _: f"\n{self._last_output}"
        )

    def wait_until_healthy(
        self, *, voters: int = 3, allowed_problem: str | None = None, takes_writes: bool = True
    ) -> None:
        """Waits until `quorate status` reports no problem except `allowed_problem`, which the
        runbook must mention. With `takes_writes`, it then checks that a write succeeds.
        """
        allowed_problems = (
            {self.runbook.require_mention(allowed_problem)} if allowed_problem else set()
        )

        def is_healthy() -> bool:
            status_json = self.try_shell("quorate status -w json").stdout
            if not status_json:
                return False

            status = json.loads(status_json)
            # The allowed problem may leave a member unhealthy.
            are_members_healthy = status["voters"] == voters and all(
                member["health"] == "healthy" or allowed_problems for member in status["members"]
            )
            self._last_output = json.dumps([status["summary"], status["problems"]], indent=1)
            return (
                are_members_healthy
                and {problem.get("code") for problem in status["problems"]} <= allowed_problems
            )

        self.wait("`quorate status` has no problems", is_healthy)
        if takes_writes:
            self.run_shell("quorate put drill done")

    def _note_warning(self, advice: Advice) -> None:
        if MAY_DISCARD_HISTORY.search(advice.command) and UNDO_WARNING.search(advice.text):
            self.accept_loss_of_history()

    def _culprit_names(self, code: str) -> set[str]:
        status = json.loads(
            self.try_shell("quorate status -w json").stdout or '{"members": [], "problems": []}'
        )
        names = {member["id"]: member["name"] for member in status["members"]}
        return {
            names.get(culprit, culprit)
            for problem in status["problems"]
            if problem["code"] == code
            for culprit in problem["culprits"]
        }

    def _append_to_transcript(self) -> None:
        with (self.folder / "operator.log").open("a") as transcript:
            transcript.write(f"{self._last_output}\n")


def _fill_placeholders(command: str, placeholders: Mapping[str, object] | None) -> str:
    for placeholder, value in (placeholders or {}).items():
        if placeholder not in command:
            raise Failure(f"`{command}` has no {placeholder}")
        command = command.replace(placeholder, str(value))
    return command
