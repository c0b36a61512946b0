"""Checks of the reference that need the text of the sources, or several pages."""

import re
import shlex
from collections.abc import Mapping
from pathlib import Path

from refdocs import rust
from refdocs.rust import UnexpectedSource

# The crates that can record the metrics of a server.
METRIC_CRATES = ("kv-node", "crates/store", "crates/wal", "crates/serve", "webapp")
METRIC_MACROS = ("counter!", "gauge!", "histogram!")
# The file that implements the tables of metrics.
METRIC_TABLE_PATH = "crates/serve/src/metric_table.rs"
# The store is below `crates/serve`, so the node's table has a row for this call.
STORE_METRIC_CALL = "histogram!(COMMIT_DURATION)"


def check_flags(pages: Mapping[str, str]) -> None:
    """Remedies and limits are written by hand, and must not name a flag that does not exist."""
    flag_pattern = re.compile(r"\B--[a-z][a-z0-9-]*")
    existing_flags = set(flag_pattern.findall(pages["commands.md"]))
    for name in ("errors.md", "limits.md", "metrics.md"):
        if unknown := set(flag_pattern.findall(pages[name])) - existing_flags:
            raise UnexpectedSource(
                f"{name} names flags that do not exist: {', '.join(sorted(unknown))}"
            )


def check_quoted_messages(template: Path) -> None:
    """A message that is in no table of errors must still occur in the crate that is named."""
    placeholders = re.findall(r"\{\{(quote .+?)\}\}", template.read_text(encoding="utf-8"))
    for _function, crate, message in map(shlex.split, placeholders):
        if not any(message in source.text for source in rust.sources(crate)):
            raise UnexpectedSource(f"{template.name}: {crate} no longer has the message {message}")


def check_metrics_use_tables() -> None:
    """A metric that bypasses its server's table would be missing from the reference."""
    for crate in METRIC_CRATES:
        for source in rust.sources(crate):
            text = source.text.replace(STORE_METRIC_CALL, "")
            if source.path != METRIC_TABLE_PATH and any(macro in text for macro in METRIC_MACROS):
                raise UnexpectedSource(
                    f"{source.path}: declare the metric in the server's `metric_table!`, "
                    "and record it through its constant"
                )
