//! Suggestions for unknown commands and flags.
//!
//! People follow a suggestion without reading its help, so similar spelling must never lead to
//! anything dangerous. A word from another tool, such as `remove`, points to the help of the
//! command that means the same.

mod danger;
mod synonyms;
#[cfg(test)]
mod tests;

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, Error};
use kv_process::settings;

use super::concise::options_help;
use crate::command_table;

/// Replaces the suggestions in an error that `program` has returned for `words`, which exclude the
/// program's name. Also answers `help options`, which is an unknown command to clap.
#[must_use]
pub fn with_safe_suggestions(mut error: Error, program: &Command, words: &[OsString]) -> Error {
    let selected = SelectedCommand::find(program, words);
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let typed = error
                .get(ContextKind::InvalidSubcommand)
                .map(ToString::to_string)
                .unwrap_or_default();
            if selected.wants_help && typed == "options" {
                return options_help(program.get_name()).unwrap_or(error);
            }
            suggest_command(&mut error, &selected, &typed.to_lowercase());
        }
        ErrorKind::UnknownArgument => remove_dangerous_flag_suggestions(&mut error, &selected),
        ErrorKind::InvalidValue if !selected.is_safe() => {
            error.remove(ContextKind::SuggestedValue);
        }
        _ => {}
    }
    error
}

/// The innermost command that an invalid command line names.
struct SelectedCommand<'a> {
    program: &'a Command,
    command: &'a Command,
    /// The names that lead to the command, such as `member add`.
    path: Vec<&'a str>,
    /// Whether the line uses the `help` command.
    wants_help: bool,
}

impl<'a> SelectedCommand<'a> {
    fn find(program: &'a Command, words: &[OsString]) -> SelectedCommand<'a> {
        let mut selected = SelectedCommand {
            program,
            command: program,
            path: Vec::new(),
            wants_help: false,
        };
        let mut flags: Vec<_> = program.get_arguments().collect();

        let mut words = words.iter().map(|word| word.to_string_lossy());
        while let Some(word) = words.next() {
            if let Some(command) = selected.command.find_subcommand(&*word) {
                selected.command = command;
                selected.path.push(command.get_name());
                flags.extend(command.get_arguments());
            } else if word == "help" {
                selected.wants_help = true;
            } else if flags.iter().any(|flag| takes_next_word(flag, &word)) {
                words.next();
            } else if !word.starts_with('-') {
                // A positional argument or an unknown command ends the path.
                break;
            }
        }
        selected
    }

    /// Whether the command cannot destroy data, interrupt service or weaken security. A group of
    /// commands is not safe, because the rest of the line may name any of them.
    fn is_safe(&self) -> bool {
        command_table::is_safe(&self.path.join(" "))
    }

    /// Whether the subcommand `name` is safe to suggest. A group such as `member` always is,
    /// because without a further subcommand it only prints its help.
    fn may_suggest(&self, name: &str) -> bool {
        let Some(command) = self.command.find_subcommand(name) else {
            return name == "help";
        };
        let path = [&self.path[..], &[command.get_name()]].concat();
        command.has_subcommands() || command_table::is_safe(&path.join(" "))
    }

    /// The path with the program's name.
    fn full_name(&self) -> String {
        [&[self.program.get_name()], &self.path[..]]
            .concat()
            .join(" ")
    }
}

/// Whether `word` names `flag`, and leaves its value to the next word.
fn takes_next_word(flag: &Arg, word: &str) -> bool {
    let longs = flag.get_long_and_visible_aliases().unwrap_or_default();
    let shorts = flag.get_short_and_visible_aliases().unwrap_or_default();
    let is_named = longs.iter().any(|long| word == format!("--{long}"))
        || shorts.iter().any(|short| word == format!("-{short}"));
    is_named && flag.get_action().takes_values() && !flag.is_require_equals_set()
}

/// Replaces clap's suggestions for an unknown command with at most one: the help of a command with
/// the same meaning, or else a safe command with a similar name.
fn suggest_command(error: &mut Error, selected: &SelectedCommand<'_>, typed: &str) {
    error.remove(ContextKind::Suggested);
    // clap puts the most similar name last.
    let clap_suggestions = match error.remove(ContextKind::SuggestedSubcommand) {
        Some(ContextValue::Strings(names)) => names,
        _ => Vec::new(),
    };

    // `put` overwrites a key, so it is never suggested directly. It is too common to leave its
    // typos without a tip, so they point to its help, as its synonyms do.
    let closest = closest_subcommand(selected.command, typed);
    let word = closest.filter(|name| *name == "put").unwrap_or(typed);
    if let Some((path, command)) = synonyms::find_equivalent(selected.command, word) {
        let about = command.get_about().cloned().unwrap_or_default();
        let tip = format!("see '{} {path} --help': {about}", selected.full_name());
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
        return;
    }

    let suggestion = match closest {
        // If the closest name is dangerous, nothing is suggested. A less similar one would mislead.
        Some(name) => selected.may_suggest(name).then(|| name.to_owned()),
        None => clap_suggestions
            .into_iter()
            .rfind(|name| selected.may_suggest(name)),
    };
    if let Some(name) = suggestion {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(name));
    }
}

/// The subcommand that has the same letters as `typed` in any order, or else a very similar name.
/// clap misses swapped letters in short names, as in `gte`.
fn closest_subcommand<'a>(parent: &'a Command, typed: &str) -> Option<&'a str> {
    let sorted_letters = |word: &str| {
        let mut letters: Vec<_> = word.chars().collect();
        letters.sort_unstable();
        letters
    };
    let letters = sorted_letters(typed);

    let names = || {
        parent
            .get_subcommands()
            .flat_map(Command::get_name_and_visible_aliases)
    };
    names()
        .find(|name| sorted_letters(name) == letters)
        .or_else(|| settings::similar(typed, names()))
}

fn remove_dangerous_flag_suggestions(error: &mut Error, selected: &SelectedCommand<'_>) {
    let is_dangerous = |flag: &str| {
        danger::is_dangerous_flag(flag) || (danger::selects_more_keys(flag) && !selected.is_safe())
    };

    if error
        .get(ContextKind::SuggestedArg)
        .is_some_and(|flag| is_dangerous(&flag.to_string()))
    {
        error.remove(ContextKind::SuggestedArg);
        // clap has also added the flag to the usage line.
        let usage = selected
            .command
            .clone()
            .bin_name(selected.full_name())
            .render_usage();
        error.insert(ContextKind::Usage, ContextValue::StyledStr(usage));
    }

    // clap's other tips name a flag of a subcommand, or advise `--` before the unknown argument.
    // With `--`, `del -r app` would delete all keys from "-r" to "app", so unsafe commands get no
    // tips. `put` is the exception, because its values may begin with a hyphen.
    let tips = error
        .get(ContextKind::Suggested)
        .map(ToString::to_string)
        .unwrap_or_default();
    let allows_tips = selected.is_safe() || selected.path == ["put"];
    let names_dangerous_flag = tips.split([' ', '\'']).any(is_dangerous);
    if !allows_tips || names_dangerous_flag {
        error.remove(ContextKind::Suggested);
    }
}
