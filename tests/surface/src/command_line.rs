//! The entries for a command line, from clap's tree of commands. Unlike the help, the tree includes
//! hidden commands and flags.
//!
//! `Entries` is a set of lines, each naming something that later releases must still accept.

use clap::{Arg, Command};

use crate::Entries;

/// Everything that a program accepts.
#[derive(Debug, Default)]
pub struct CommandLine {
    /// Commands and their aliases, such as `quorate lease grant`.
    pub commands: Entries,
    /// Flags, arguments and possible values, such as `quorate get --order DESCEND`.
    pub flags: Entries,
    /// Environment variables, such as `ETCDCTL_USER sets quorate get --user`.
    pub variables: Entries,
}

impl CommandLine {
    /// Describes a program with all its subcommands.
    pub fn new(program: &str, mut command: Command) -> CommandLine {
        // Adds the help, numbers the arguments, and passes global flags on to subcommands.
        command.build();
        let mut line = CommandLine::default();
        line.add_command(program, &command);
        line
    }

    /// All entries together.
    pub fn entries(self) -> Entries {
        self.commands
            .into_iter()
            .chain(self.flags)
            .chain(self.variables)
            .collect()
    }

    fn add_command(&mut self, path: &str, command: &Command) {
        for arg in command.get_arguments() {
            self.add_arg(path, arg);
        }

        for subcommand in command.get_subcommands() {
            let name = subcommand.get_name();
            let aliases = subcommand.get_all_aliases();
            self.commands.insert(format!("{path} {name}"));
            self.commands
                .extend(aliases.map(|alias| format!("{path} {alias}")));
            // clap's `help` subcommand contains a copy of the whole tree.
            if name != "help" {
                self.add_command(&format!("{path} {name}"), subcommand);
            }
        }
    }

    fn add_arg(&mut self, path: &str, arg: &Arg) {
        let names = arg_names(arg);
        for name in &names {
            self.flags.extend(
                value_suffixes(arg)
                    .into_iter()
                    .map(|suffix| format!("{path} {name}{suffix}")),
            );
        }

        let Some(name) = names.first() else { return };
        for value in arg.get_possible_values() {
            let spellings = value.get_name_and_aliases();
            self.flags
                .extend(spellings.map(|value| format!("{path} {name} {value}")));
        }

        if let Some(variable) = arg.get_env() {
            self.variables
                .insert(format!("{} sets {path} {name}", variable.display()));
        }
    }
}

/// All names of a flag, the long one first. A positional argument is listed by its index, because
/// users never type its name.
fn arg_names(arg: &Arg) -> Vec<String> {
    let longs = arg
        .get_long()
        .into_iter()
        .chain(arg.get_all_aliases().unwrap_or_default());
    let shorts = arg
        .get_short()
        .into_iter()
        .chain(arg.get_all_short_aliases().unwrap_or_default());

    (longs.map(|long| format!("--{long}")))
        .chain(shorts.map(|short| format!("-{short}")))
        .chain(arg.get_index().map(|index| format!("<{index}>")))
        .collect()
}

/// What can follow the name: nothing, a value, or either.
fn value_suffixes(arg: &Arg) -> Vec<&'static str> {
    // A positional argument is itself the value, so nothing follows it.
    let value_count = arg.get_num_args().filter(|_| !arg.is_positional());

    let mut suffixes = Vec::new();
    if value_count.is_none_or(|range| range.min_values() == 0) {
        suffixes.push("");
    }
    if value_count.is_some_and(|range| range.takes_values()) {
        suffixes.push("=VALUE");
    }
    suffixes
}

#[cfg(test)]
mod tests {
    use clap::{ArgAction, builder::PossibleValue};

    use super::*;

    #[test]
    fn hidden_commands_and_flags_are_listed() {
        let size = Arg::new("size")
            .long("size")
            .short('s')
            .alias("old")
            .env("SIZE");
        let size = size
            .hide(true)
            .value_parser([PossibleValue::new("l").alias("large")]);
        let put = Command::new("put").alias("set").hide(true);
        let quiet = Arg::new("quiet").long("quiet").global(true);
        let program = Command::new("any")
            .disable_help_flag(true)
            .arg(quiet.action(ArgAction::SetTrue))
            .subcommand(put.arg(size).arg(Arg::new("key")));

        let entries = CommandLine::new("p", program).entries();
        for expected in [
            "p put",
            "p set",
            "p put <1>",
            "p put --quiet",
            "p put --size=VALUE",
            "p put --old=VALUE",
            "p put -s=VALUE",
            "p put --size large",
            "SIZE sets p put --size",
        ] {
            assert!(entries.contains(expected), "{expected}: {entries:#?}");
        }
        assert!(!entries.contains("p put --size") && !entries.contains("p put --quiet=VALUE"));
    }
}
