//! Turns texts for the terminal into Markdown.

use std::sync::LazyLock;

use regex::{Captures, Regex};

use super::is_preformatted;

/// The first line of a generated page.
pub(super) const GENERATED_NOTICE: &str =
    "<!-- Generated from the help texts in the code by scripts/reference. Do not edit. -->";

/// Matches text to format as code. The alternatives are, in order: text in backquotes, an example
/// such as `'name=value'`, a flag, an environment variable, and a URL, which must not become a
/// link.
const CODE_PATTERN: &str = r"`[^`]*`|\B'\w+=[^']*'|\B--[a-z][a-z0-9-]*|\$?\b[A-Z]+(_[A-Z]+)+\b|\b[a-z]+://(\S*[^\s,.;:)])?";

/// Joins the text into one line, formats matches of [`CODE_PATTERN`] as code, and escapes other
/// Markdown characters.
pub(super) fn inline_text(plain: &str) -> String {
    static CODE_OR_MARKUP: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(&format!(r"(?<code>{CODE_PATTERN})|[\\*<\[\]]")).unwrap());

    let line = plain.split_whitespace().collect::<Vec<_>>().join(" ");
    let escaped = CODE_OR_MARKUP.replace_all(&line, |part: &Captures| match part.name("code") {
        Some(word) => inline_code(word.as_str().trim_matches('`')),
        None => format!(r"\{}", &part[0]),
    });
    escaped.into_owned()
}

pub(super) fn inline_code(word: &str) -> String {
    format!("`{word}`")
}

/// Formats each word as code.
pub(super) fn code_list(words: &[impl AsRef<str>], separator: &str) -> String {
    let spans: Vec<_> = words
        .iter()
        .map(|word| inline_code(word.as_ref()))
        .collect();
    spans.join(separator)
}

/// Converts text into Markdown paragraphs. Consecutive preformatted ones become one code block.
pub(super) fn paragraphs(plain: &str) -> Vec<String> {
    let paragraphs: Vec<_> = plain.trim().split_terminator("\n\n").collect();
    // A paragraph is preformatted if it has an indented line, as tables and examples do.
    let groups =
        paragraphs.chunk_by(|previous, next| is_preformatted(previous) && is_preformatted(next));

    let mut parts = Vec::new();
    for group in groups {
        if is_preformatted(group[0]) {
            parts.push(code_block(&group.join("\n\n")));
        } else {
            parts.push(inline_text(group[0]));
        }
    }
    parts
}

pub(super) fn code_block(lines: &str) -> String {
    format!("```text\n{lines}\n```")
}

/// A table without those columns that are empty in all rows.
pub(super) fn table<const N: usize>(headings: [&str; N], rows: &[[String; N]]) -> String {
    let used_columns: Vec<_> = (0..N)
        .filter(|&column| rows.iter().any(|row| !row[column].is_empty()))
        .collect();

    let rows = rows.iter().map(|row| row.each_ref().map(String::as_str));
    let mut lines = Vec::new();
    for row in [headings, ["---"; N]].into_iter().chain(rows) {
        let cells: Vec<_> = used_columns
            .iter()
            .map(|&column| row[column].replace('|', r"\|"))
            .collect();
        lines.push(format!("| {} |", cells.join(" | ")));
    }
    lines.join("\n")
}

#[test]
fn markup_in_help_texts_is_escaped() {
    assert_eq!(
        inline_text(
            "Use --join or `a*b`,\n  * for <all> [x] at http://host:1/, or $QUORATE_BACKUP"
        ),
        r"Use `--join` or `a*b`, \* for \<all> \[x\] at `http://host:1/`, or `$QUORATE_BACKUP`"
    );

    let row = ["a|b".to_owned(), String::new()];
    assert_eq!(table(["x", "y"], &[row]), "| x |\n| --- |\n| a\\|b |");
}
