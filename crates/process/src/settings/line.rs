//! Finds the subcommand and the flags in a command line. What is not understood stays as it is, for
//! clap to report.

use std::{ffi::OsString, iter::Peekable, slice::Iter};

use clap::{Arg, Command, Id};

use super::value::{self, ValueError};

type Rest<'w> = Peekable<Iter<'w, OsString>>;

/// A command line with clean values.
pub(super) struct Line<'a> {
    pub(super) words: Vec<OsString>,
    /// The flags of its subcommand, including global ones.
    pub(super) flags: Vec<&'a Arg>,
    /// The flags that it has.
    pub(super) given: Vec<&'a Id>,
    /// The position after the name of its subcommand.
    flags_at: usize,
}

impl<'a> Line<'a> {
    pub(super) fn read(
        mut command: &'a Command,
        arguments: &[OsString],
        is_setting: &dyn Fn(&Arg) -> bool,
        warn: &mut dyn FnMut(String),
    ) -> Result<Line<'a>, ValueError> {
        let mut rest = arguments.iter().peekable();
        let mut line = Line {
            words: rest.next().cloned().into_iter().collect(),
            flags: Vec::new(),
            given: Vec::new(),
            flags_at: 0,
        };
        line.enter(command);
        let mut positionals = command.get_positionals();
        while let Some(word) = rest.next_if(|word| *word != "--") {
            let text = word.to_string_lossy();
            if text.starts_with("--") {
                line.long(word, &mut rest, is_setting, warn)?;
                continue;
            }
            line.words.push(word.clone());
            if let Some(letters) = text.strip_prefix('-') {
                line.short(letters, &mut rest);
            } else if let Some(subcommand) = command.find_subcommand(word) {
                command = subcommand;
                line.enter(command);
                positionals = command.get_positionals();
            } else if positionals.next().is_some_and(Arg::is_trailing_var_arg_set) {
                break;
            }
        }
        line.words.extend(rest.cloned());
        Ok(line)
    }

    /// Adds a flag to those of the subcommand.
    pub(super) fn add(&mut self, arg: &Arg, value: &str) {
        if let Some(word) = arg.get_long().and_then(|name| written(arg, name, value)) {
            self.words.insert(self.flags_at, word);
        }
    }

    fn enter(&mut self, command: &'a Command) {
        let own: Vec<_> = command
            .get_arguments()
            .filter(|arg| !arg.is_positional())
            .collect();
        self.flags.retain(|arg| {
            arg.is_global_set() && own.iter().all(|other| other.get_id() != arg.get_id())
        });
        self.flags.extend(own);
        self.flags_at = self.words.len();
    }

    /// Reads `--name`, `--name=value` or `--name value`.
    fn long(
        &mut self,
        word: &OsString,
        rest: &mut Rest<'_>,
        is_setting: &dyn Fn(&Arg) -> bool,
        warn: &mut dyn FnMut(String),
    ) -> Result<(), ValueError> {
        let text = word.to_string_lossy();
        let (flag, attached) = match text.split_once('=') {
            Some((flag, value)) => (flag, Some(value)),
            None => (text.trim_end(), None),
        };
        let name = flag.trim_start_matches("--");
        let is_named = |arg: &&Arg| {
            arg.get_long() == Some(name)
                || arg.get_all_aliases().unwrap_or_default().contains(&name)
        };
        let Some(arg) = self.flags.iter().copied().find(is_named) else {
            self.words.push(word.clone());
            return Ok(());
        };
        self.given.push(arg.get_id());
        let mut meant = |value: &str| {
            if is_setting(arg) || value::is_plain_switch(arg) {
                value::meant(arg, flag, value, warn)
            } else {
                Ok(value.to_owned())
            }
        };
        match attached {
            Some(value) if word.to_str().is_some() => {
                self.words.extend(written(arg, name, &meant(value)?))
            }
            Some(_) => self.words.push(word.clone()),
            None => {
                self.words.push(flag.into());
                if let Some(value) = next_value(arg, rest) {
                    let meant = value.to_str().map(meant).transpose()?;
                    self.words
                        .push(meant.map_or_else(|| value.clone(), OsString::from));
                }
            }
        }
        Ok(())
    }

    /// Notes the flags in `-ab`, `-abVALUE` or `-ab VALUE`.
    fn short(&mut self, letters: &str, rest: &mut Rest<'_>) {
        let mut letters = letters.chars();
        while let Some(letter) = letters.next() {
            let is_named = |arg: &&Arg| {
                arg.get_short() == Some(letter)
                    || arg
                        .get_all_short_aliases()
                        .unwrap_or_default()
                        .contains(&letter)
            };
            let Some(arg) = self.flags.iter().copied().find(is_named) else {
                return;
            };
            self.given.push(arg.get_id());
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
fn next_value<'w>(arg: &Arg, rest: &mut Rest<'w>) -> Option<&'w OsString> {
    let takes_next = arg.get_action().takes_values() && !arg.is_require_equals_set();
    let is_value = |word: &OsString| {
        arg.is_allow_hyphen_values_set() || !word.as_encoded_bytes().starts_with(b"--")
    };
    rest.next_if(|word| takes_next && is_value(word))
}

/// A flag with a value as one word. A switch that takes no value is given or left out.
fn written(arg: &Arg, name: &str, value: &str) -> Option<OsString> {
    match (value::is_plain_switch(arg), value) {
        (true, "true") => Some(format!("--{name}").into()),
        (true, "false") => None,
        _ => Some(format!("--{name}={value}").into()),
    }
}
