"""The text of the runbooks, from which the drills must take their commands and the messages that
they look for.

A drill is the test of one runbook.
"""

import re
from dataclasses import dataclass, field

from launcher.processes import ROOT, Failure

PAGE = ROOT / "docs/operating/runbooks.md"
# The section that lists the findings with a command. A unit test of the node keeps it complete.
SUGGESTED_COMMANDS_HEADING = "Suggested commands"
# Headings of sections that are no runbooks.
OTHER_HEADINGS = (SUGGESTED_COMMANDS_HEADING, "Nodes", "Balancers")
# Code in running text is a command if it begins with one of these.
PROGRAMS = (
    "quorate",
    "curl",
    "df",
    "dmesg",
    "iostat",
    "journalctl",
    "kubectl",
    "pidstat",
    "ping",
    "rm",
    "smartctl",
    "ss",
    "systemctl",
    "ulimit",
)
CODE_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


@dataclass
class Runbook:
    heading: str
    text: str
    # The commands that a drill has run or explicitly skipped.
    _covered_commands: set[str] = field(default_factory=set)

    @property
    def name(self) -> str:
        return self.heading.replace(" ", "-")

    def require_mention(self, code: str) -> str:
        """Returns `code`, after checking that the runbook has exactly this text in backticks."""
        if code not in _code_spans(self.text):
            raise Failure(f"the runbook does not have `{code}`")
        return code

    def require_command(self, command: str, link: str | None = None) -> str:
        """Returns `command`, after checking that the runbook has it, and marks it as tested.

        With `link`, the runbook must have that link, and the command must be in the linked section.
        """
        if link and f"]({link})" not in self.text:
            raise Failure(f"the runbook does not link to {link}")
        if command not in _commands(_linked_section(link) if link else self.text):
            raise Failure(f"{link or 'the runbook'} does not have the command `{command}`")
        self._covered_commands.add(command)
        return command

    def find_command(self, beginning: str, link: str) -> str:
        """The first command of a linked section that begins with this text."""
        for command in _commands(_linked_section(link)):
            if command.startswith(beginning):
                return command
        raise Failure(f"{link} has no command `{beginning}`")

    def text_around(self, command: str, link: str | None = None) -> str:
        """What an operator has read on reaching a command: its section, up to the end of its
        paragraph.
        """
        text = _linked_section(link) if link else self.text
        end = text.find("\n\n", max(text.find(command), 0))
        return text if end < 0 else text[:end]

    def code_block_lines(self, language: str) -> list[str]:
        return _code_block_lines(self.text, language)

    def untested_commands(self) -> list[str]:
        return [
            command for command in _commands(self.text) if command not in self._covered_commands
        ]


def read() -> list[Runbook]:
    return [
        Runbook(heading, text)
        for heading, text in _sections(PAGE.read_text())
        if heading not in OTHER_HEADINGS
    ]


def findings_with_commands() -> set[str]:
    table = dict(_sections(PAGE.read_text()))[SUGGESTED_COMMANDS_HEADING]
    first_cells = re.findall(r"^\| (`.+?) \|", table, flags=re.MULTILINE)
    return {code for cell in first_cells for code in _code_spans(cell)}


def _sections(page: str) -> list[tuple[str, str]]:
    """The heading and the text of each section of level 2 or 3."""
    parts = re.split(r"^###? (.+)\n", page, flags=re.MULTILINE)
    headings, texts = parts[1::2], parts[2::2]
    return list(zip(headings, texts, strict=True))


def _linked_section(link: str) -> str:
    file, _, anchor = link.partition("#")
    page = (PAGE.parent / file).read_text() if file else PAGE.read_text()
    if not anchor:
        return page
    return "".join(
        text for heading, text in _sections(page) if heading.lower().replace(" ", "-") == anchor
    )


def _code_spans(text: str) -> list[str]:
    return [span.replace("\n", " ") for span in re.findall(r"`([^`]+)`", CODE_BLOCK.sub("", text))]


def _code_block_lines(text: str, language: str) -> list[str]:
    """The lines of the code blocks in `language`, without comments, with continuations joined."""
    blocks = "".join(block for kind, block in CODE_BLOCK.findall(text) if kind == language)
    lines = (
        re.sub(r"(^|\s)# .*", "", line).strip()
        for line in re.sub(r"\s*\\\n\s*", " ", blocks).splitlines()
    )
    return [line for line in lines if line]


def _commands(text: str) -> list[str]:
    """The commands in running text and in `sh` blocks. A bare `quorate` only names the program."""
    return [
        *(span for span in _code_spans(text) if span.split()[0] in PROGRAMS and span != "quorate"),
        *_code_block_lines(text, "sh"),
    ]
