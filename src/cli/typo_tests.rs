//! No typo of any command or flag, at any level, gets a dangerous suggestion.

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::{Command, error::ContextKind};
use kv_cli::with_safe_suggestions;

/// Commands and flags that change data or weaken safety. This list is deliberately separate from
/// those of `with_safe_suggestions`, so that the test finds omissions in them.
const DANGEROUS_WORDS: &str = "\
    put set del rm delete txn compact compaction undo revert import migrate recover salvage chaos defrag \
    move-leader remove update promote revoke restore disarm enable disable passwd perf revoke-role \
    grant-role revoke-permission grant-permission --force --force-new-cluster --yes --prune --cutover \
    --abandon --clean --skip-hash-check --unsafe-no-fsync --without-auth --insecure-skip-tls-verify";

fn is_dangerous(word: &str) -> bool {
    DANGEROUS_WORDS
        .split(' ')
        .any(|dangerous| dangerous == word)
}

/// The word with a letter dropped, doubled, replaced or swapped with the previous one, and its
/// prefixes.
fn typos(word: &str) -> BTreeSet<String> {
    let mut typos = BTreeSet::new();
    for (index, letter) in word.char_indices().filter(|(_, letter)| *letter != '-') {
        let before = &word[..index];
        let after = &word[index + 1..];
        let (before_previous, previous) = before.split_at(index.saturating_sub(1));
        typos.extend([
            format!("{before}{after}"),
            format!("{before}{letter}{letter}{after}"),
            format!("{before}e{after}"),
            format!("{before_previous}{letter}{previous}{after}"),
            format!("{before}{letter}"),
        ]);
    }

    typos.remove(word);
    typos
}

/// Command lines that start with `path`, the words that select `command`, and end with a typo of a
/// subcommand or of a dangerous flag.
fn mistyped_lines(command: &Command, path: &str) -> Vec<String> {
    let names = command
        .get_subcommands()
        .flat_map(Command::get_name_and_visible_aliases);
    // Global flags are the same for every command, so they are only tried with `get`.
    let flags = command
        .get_arguments()
        .filter(|flag| !flag.is_global_set() || command.get_name() == "get")
        .filter_map(|flag| Some(format!("--{}", flag.get_long()?)))
        .filter(|flag| is_dangerous(flag));

    let mistyped = names
        .flat_map(typos)
        .chain(flags.flat_map(|flag| typos(&flag)));
    let mut lines: Vec<_> = mistyped.map(|typo| format!("{path} {typo}")).collect();
    for child in command.get_subcommands() {
        lines.extend(mistyped_lines(
            child,
            &format!("{path} {}", child.get_name()),
        ));
    }
    lines
}

fn has_dangerous_suggestion(error: &clap::Error) -> bool {
    let text = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    text(ContextKind::SuggestedSubcommand)
        .split(", ")
        .any(is_dangerous)
        || is_dangerous(&text(ContextKind::SuggestedArg))
        || text(ContextKind::Usage)
            .split(' ')
            .any(|word| word.starts_with("--") && is_dangerous(word))
}

#[test]
fn no_typo_gets_a_dangerous_suggestion() {
    let program = super::full_parser();
    let mut parser = program.clone();
    let mut dangerous_by_default = 0;

    for line in mistyped_lines(&program, "quorate") {
        let words: Vec<_> = line.split(' ').map(OsString::from).collect();
        let Err(error) = parser.try_get_matches_from_mut(&words) else {
            continue;
        };
        if has_dangerous_suggestion(&error) {
            dangerous_by_default += 1;
        }

        let error = with_safe_suggestions(error, &program, &words[1..]);
        assert!(!has_dangerous_suggestion(&error), "{line}: {error}");
    }

    // The test proves something only if clap itself makes many dangerous suggestions.
    assert!(
        dangerous_by_default > 1000,
        "only {dangerous_by_default} typos resembled something dangerous"
    );
}
