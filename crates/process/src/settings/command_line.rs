//! Finds the subcommand and the flags in a command line. Unrecognized words are left unchanged,
//! so that clap reports them.

use std::{ffi::OsString, iter::Peekable, slice::Iter};

use clap::{Arg, Command, Id};

use super::value::{self, ValueError};

type RemainingWords<'w> = Peekable<Iter<'w, OsString>>;

/// A command line whose flag values are rewritten to the form that their parsers expect.
pub(super) struct CommandLine<'a> {
    pub(super) words: Vec<OsString>,
    /// The flags of its subcommand, including global ones.
    pub(super) known_flags: Vec<&'a Arg>,
    /// The flags that occur in the command line.
    pub(super) present_flags: Vec<&'a Id>,
    /// Where `add_flag` inserts a word: right after the name of the subcommand, where it cannot
    /// become an argument after `--`.
    flag_insert_index: usize,
}

impl<'a> CommandLine<'a> {
    /// `should_normalize` selects the flags whose values are rewritten. `warn` is called for values
    /// that look like mistakes.
    pub(super) fn parse(
        mut command: &'a Command,
        arguments: &[OsString],
        should_normalize: &dyn Fn(&Arg) -> bool,
        warn: &mut dyn FnMut(String),
    ) -> Result<CommandLine<'a>, ValueError> {
        let mut rest = arguments.iter().peekable();
        let program_name = rest.next().cloned();
        let mut line = CommandLine {
            words: program_name.into_iter().collect(),
            known_flags: Vec::new(),
            present_flags: Vec::new(),
            flag_insert_index: 0,
        };
        line.enter_command(command);

        let mut positionals = command.get_positionals();
        while let Some(word) = rest.next_if(|word| *word != "--") {
            let text = word.to_string_lossy();
            if text.starts_with("--") {
                line.parse_long_flag(word, &mut rest, should_normalize, warn)?;
                continue;
            }

            line.words.push(word.clone());
            if let Some(letters) = text.strip_prefix('-') {
                line.parse_short_flags(letters, &mut rest);
            } else if let Some(subcommand) = command.find_subcommand(word) {
                command = subcommand;
                line.enter_command(command);
                positionals = command.get_positionals();
            } else if positionals.next().is_some_and(Arg::is_trailing_var_arg_set) {
                // All remaining words are values of this argument, even if they look like flags.
                break;
            }
        }

        line.words.extend(rest.cloned());
        Ok(line)
    }

    /// Adds a flag to those of the subcommand.
    pub(super) fn add_flag(&mut self, arg: &Arg, value: &str) {
        if let Some(word) = arg
            .get_long()
            .and_then(|name| format_flag(arg, name, value))
        {
            self.words.insert(self.flag_insert_index, word);
        }
    }

    /// Switches to the flags of `command`, keeping the global ones that it does not redefine.
    fn enter_command(&mut self, command: &'a Command) {
        let command_flags: Vec<_> = command
            .get_arguments()
            .filter(|arg| !arg.is_positional())
            .collect();
        self.known_flags.retain(|arg| {
            arg.is_global_set()
                && command_flags
                    .iter()
                    .all(|other| other.get_id() != arg.get_id())
        });
        self.known_flags.extend(command_flags);
        self.flag_insert_index = self.words.len();
    }

    /// Reads `--name`, `--name=value` or `--name value`.
    fn parse_long_flag(
        &mut self,
        word: &OsString,
        rest: &mut RemainingWords<'_>,
        should_normalize: &dyn Fn(&Arg) -> bool,
        warn: &mut dyn FnMut(String),
    ) -> Result<(), ValueError> {
        let text = word.to_string_lossy();
        let (flag, inline_value) = match text.split_once('=') {
            Some((flag, value)) => (flag, Some(value)),
            None => (text.trim_end(), None),
        };
        let name = flag.trim_start_matches("--");

        let known_flag = self.known_flags.iter().copied().find(|arg| {
            arg.get_long() == Some(name)
                || arg.get_all_aliases().unwrap_or_default().contains(&name)
        });
        let Some(arg) = known_flag else {
            self.words.push(word.clone());
            return Ok(());
        };
        self.present_flags.push(arg.get_id());

        let mut normalize = |value: &str| {
            // clap rejects `--switch=VALUE`, so a switch is always rewritten.
            if should_normalize(arg) || value::is_valueless_switch(arg) {
                value::normalize(arg, flag, value, warn)
            } else {
                Ok(value.to_owned())
            }
        };

        match inline_value {
            Some(value) if word.to_str().is_some() => {
                self.words
                    .extend(format_flag(arg, name, &normalize(value)?))
            }
            // A word that is not UTF-8 stays as it is, because the lossy text would corrupt it.
            Some(_) => self.words.push(word.clone()),
            None => {
                self.words.push(flag.into());
                if let Some(value) = next_value(arg, rest) {
                    match value.to_str() {
                        Some(text) => self.words.push(normalize(text)?.into()),
                        None => self.words.push(value.clone()),
                    }
                }
            }
        }
        Ok(())
    }

    /// Records the flags in `-ab`, `-abVALUE` or `-ab VALUE`.
    fn parse_short_flags(&mut self, letters: &str, rest: &mut RemainingWords<'_>) {
        let mut letters = letters.chars();
        while let Some(letter) = letters.next() {
            let known_flag = self.known_flags.iter().copied().find(|arg| {
                let aliases = arg.get_all_short_aliases().unwrap_or_default();
                arg.get_short() == Some(letter) || aliases.contains(&letter)
            });
            let Some(arg) = known_flag else {
                return;
            };
            self.present_flags.push(arg.get_id());

            if arg.get_action().takes_values() {
                if letters.as_str().is_empty() {
                    self.words.extend(next_value(arg, rest).cloned());
                }
                return;
            }
        }
    }
}

/// The next word, if it is the value of this flag.
fn next_value<'w>(arg: &Arg, rest: &mut RemainingWords<'w>) -> Option<&'w OsString> {
    if !arg.get_action().takes_values() || arg.is_require_equals_set() {
        return None;
    }

    rest.next_if(|word| {
        arg.is_allow_hyphen_values_set() || !word.as_encoded_bytes().starts_with(b"--")
    })
}

/// A flag with its value as one word. A switch that takes no value becomes its name alone if it is
/// on, and `None` if it is off.
fn format_flag(arg: &Arg, name: &str, value: &str) -> Option<OsString> {
    match (value::is_valueless_switch(arg), value) {
        (true, "true") => Some(format!("--{name}").into()),
        (true, "false") => None,
        _ => Some(format!("--{name}={value}").into()),
    }
}
