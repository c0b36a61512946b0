"""An addition to the sources reaches the reference, or fails its check."""

import re
import unittest
from dataclasses import replace
from functools import cache
from unittest.mock import patch

from refdocs import __main__ as generator
from refdocs import limits, rust
from refdocs.rust import Source, UnexpectedSource

REAL_SOURCES = rust.sources


def sources_with_replacement(crate, old, new):
    """Patches `rust.sources`, so that `old` is replaced in the one file that contains it."""
    target = rust.file_containing(crate, old)
    changed = replace(target, text=target.text.replace(old, new, 1))
    return patch.object(
        rust,
        "sources",
        lambda name: [changed if source is target else source for source in REAL_SOURCES(name)],
    )


class Additions(unittest.TestCase):
    def assert_insertion_fails(self, crate, before, added, message):
        """Inserts `added` in front of the text `before`, and expects an error with `message`."""
        with (
            sources_with_replacement(crate, before, added + before),
            self.assertRaisesRegex(UnexpectedSource, message),
        ):
            generator.render_pages()

    def test_a_metric_cannot_bypass_its_table(self) -> None:
        self.assert_insertion_fails(
            "webapp", "REQUESTS.with_labels(", 'gauge!("new");\n', "declare the metric"
        )

    def test_a_quoted_message_must_exist(self) -> None:
        message = "quorate: too many concurrent requests from this address"
        with (
            sources_with_replacement("crates/serve", message, "another text"),
            self.assertRaisesRegex(UnexpectedSource, "no longer has the message"),
        ):
            generator.render_pages()

    def test_a_limit_follows_its_constant(self):
        with sources_with_replacement(
            "kv-node", "const SNAPSHOTS_MAX: usize = ", "const SNAPSHOTS_MAX: usize = 1234 + 0 * "
        ):
            self.assertIn("| 1,234 |", generator.render_pages()["limits.md"])

    def test_a_constant_must_be_unique(self):
        self.assert_insertion_fails(
            "kv-node",
            "const SNAPSHOTS_MAX:",
            "const SNAPSHOTS_MAX: usize = 1;\n",
            "found it 2 times",
        )
        with self.assertRaisesRegex(UnexpectedSource, "found it 0 times"):
            rust.constant("kv-node", "MISSING")


class LineWrapping(unittest.TestCase):
    # Patterns and replacements that wrap the sources in other ways that rustfmt might choose.
    REWRITES = (
        # Trailing commas.
        (r"(from_secs|\.range)\(([\w.=]+)\)", r"\1(\n\2,\n)"),
        # Continuation lines and blank lines.
        (r"(?m)^( *(?:let \w+|(?:pub\S* )?const \w+: \S+) =) ", r"\1\n"),
        (r" (<< \d)", r"\n\1"),
        (r";\n", ";\n\n"),
    )

    def rewrap(self, source):
        text = source.text
        for pattern, replacement in self.REWRITES:
            text = re.sub(pattern, replacement, text)
        return replace(source, text=text)

    def test_pages_do_not_depend_on_line_wrapping(self):
        @cache
        def rewrapped_sources(crate):
            return [self.rewrap(source) for source in REAL_SOURCES(crate)]

        expected = generator.render_pages()
        with patch.object(rust, "sources", rewrapped_sources):
            self.assertEqual(generator.render_pages(), expected)


class Parsing(unittest.TestCase):
    SOURCE = Source(
        crate="",
        path="lib.rs",
        text="const A: u32 = 1 << 15;\n",
    )

    def test_values(self):
        self.assertEqual(self.SOURCE.evaluate_number("A as usize / 2 - 1"), 16383)
        self.assertEqual(self.SOURCE.evaluate_number("Duration::from_secs(2 * 60)"), 120_000)
        with self.assertRaises(UnexpectedSource):
            self.SOURCE.evaluate_number("size_of::<u64>()")

    def test_sizes_are_never_rounded(self):
        sizes = [limits.format_bytes(size) for size in (1572864, 1572865, 2 << 30, 512)]
        self.assertEqual(sizes, ["1.5 MiB", "1,572,865 bytes", "2 GiB", "512 bytes"])
