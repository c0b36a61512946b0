//! Turns texts for the terminal into Markdown.

use std::sync::LazyLock;

use regex::{Captures, Regex};

use super::is_laid_out;

/// The first line of a generated page.
pub(super) const NOTICE: &str =
    "<!-- Generated from the help texts in the code by scripts/reference. Do not edit. -->";

/// Code in backquotes, an example in quotes, a flag, a variable, or a URL, which must not become a
/// link.
const CODE: &str = r"`[^`]*`|\B'\w+=[^']*'|\B--[a-z][a-z0-9-]*|\$?\b[A-Z]+(_[A-Z]+)+\b|\b[a-z]+://(\S*[^\s,.;:)])?";

/// Text on one line, in which nothing is taken for markup.
pub(super) fn text(plain: &str) -> String {
    static PARTS: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(&format!(r"(?<code>{CODE})|[\\*<\[\]]")).unwrap());
    let line = plain.split_whitespace().collect::<Vec<_>>().join(" ");
    let convert = |part: &Captures| match part.name("code") {
        Some(word) => code(word.as_str().trim_matches('`')),
        None => format!(r"\{}", &part[0]),
    };
    PARTS.replace_all(&line, convert).into_owned()
}

pub(super) fn code(word: &str) -> String {
    format!("`{word}`")
}

/// Paragraphs. Consecutive ones that are laid out become one block.
pub(super) fn paragraphs(plain: &str) -> Vec<String> {
    let paragraphs: Vec<_> = plain.trim().split_terminator("\n\n").collect();
    let groups = paragraphs.chunk_by(|one, next| is_laid_out(one) && is_laid_out(next));
    let convert = |group: &[&str]| {
        if is_laid_out(group[0]) {
            block(&group.join("\n\n"))
        } else {
            text(group[0])
        }
    };
    groups.map(convert).collect()
}

pub(super) fn block(lines: &str) -> String {
    format!("```text\n{lines}\n```")
}

/// A table without those columns that are empty in all rows.
pub(super) fn table<const N: usize>(headings: [&str; N], rows: &[[String; N]]) -> String {
    let used: Vec<_> = (0..N)
        .filter(|&at| rows.iter().any(|row| !row[at].is_empty()))
        .collect();
    let line = |cells: [&str; N]| {
        let cells: Vec<_> = used
            .iter()
            .map(|&at| cells[at].replace('|', r"\|"))
            .collect();
        format!("| {} |", cells.join(" | "))
    };
    let rows = rows.iter().map(|row| row.each_ref().map(String::as_str));
    let lines: Vec<_> = [headings, ["---"; N]]
        .into_iter()
        .chain(rows)
        .map(line)
        .collect();
    lines.join("\n")
}

#[test]
fn help_texts_stay_text() {
    assert_eq!(
        text("Use --join or `a*b`,\n  * for <all> [x] at http://host:1/, or $QUORATE_BACKUP"),
        r"Use `--join` or `a*b`, \* for \<all> \[x\] at `http://host:1/`, or `$QUORATE_BACKUP`"
    );
    let row = ["a|b".to_owned(), String::new()];
    assert_eq!(table(["x", "y"], &[row]), "| x |\n| --- |\n| a\\|b |");
}
