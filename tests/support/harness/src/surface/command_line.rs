//! Describes a command line from clap's tree, which unlike the help includes hidden commands, flags
//! and aliases.

use clap::{Arg, Command};

use super::Entries;

/// Stands for the flags that many commands share.
const SHARED_FLAGS: &str = "{shared flags}";

/// An entry for each command of a program, and for each flag and argument of each command.
pub fn command_line(program: &str, command: Command) -> Entries {
    command_line_with_shared_flags(program, command, &Entries::new())
}

/// Like [`command_line`], but lists the `shared` flags once, and not under each command that has
/// all of them.
pub fn command_line_with_shared_flags(
    program: &str,
    mut command: Command,
    shared: &Entries,
) -> Entries {
    // Adds the help, numbers the arguments, and passes global flags on to subcommands.
    command.build();
    let mut entries = describe_command(program, &command, shared);
    entries.extend(shared.iter().map(|flag| format!("{SHARED_FLAGS} {flag}")));
    entries
}

/// The flags that a command passes on to its subcommands.
pub fn global_flags(mut command: Command) -> Entries {
    command.build();
    let flags = command.get_arguments().filter(|arg| arg.is_global_set());
    flags.map(describe_arg).collect()
}

fn describe_command(path: &str, command: &Command, shared: &Entries) -> Entries {
    let mut flags = Entries::from_iter(command.get_arguments().map(describe_arg));
    if !shared.is_empty() && flags.is_superset(shared) {
        flags = &flags - shared;
        flags.insert(SHARED_FLAGS.to_owned());
    }

    let mut entries = Entries::from_iter(flags.iter().map(|flag| format!("{path} {flag}")));
    let aliases = command.get_all_aliases().map(str::to_owned).collect();
    entries.insert(format!("{path}{}", labelled("aliases", aliases)));

    // clap's `help` subcommand contains a copy of the whole tree.
    if command.get_name() != "help" {
        for subcommand in command.get_subcommands() {
            let path = format!("{path} {}", subcommand.get_name());
            entries.extend(describe_command(&path, subcommand, shared));
        }
    }
    entries
}

/// For example, `--size|-s=VALUE [default: l] [env: SIZE] [values: s, l|large]`.
fn describe_arg(arg: &Arg) -> String {
    let variable = arg.get_env().map(|name| name.display().to_string());
    [
        names(arg).join("|"),
        value_placeholder(arg).to_owned(),
        labelled("default", defaults(arg)),
        labelled("env", Vec::from_iter(variable)),
        labelled("values", possible_values(arg)),
    ]
    .concat()
}

/// All names of a flag, the long one first. A positional argument is listed by its index, because
/// users never type its name.
fn names(arg: &Arg) -> Vec<String> {
    let long_aliases = arg.get_all_aliases().unwrap_or_default();
    let short_aliases = arg.get_all_short_aliases().unwrap_or_default();
    let longs = arg.get_long().into_iter().chain(long_aliases);
    let shorts = arg.get_short().into_iter().chain(short_aliases);

    (longs.map(|long| format!("--{long}")))
        .chain(shorts.map(|short| format!("-{short}")))
        .chain(arg.get_index().map(|index| format!("<{index}>")))
        .collect()
}

/// What can follow the name: nothing, a value, or either.
fn value_placeholder(arg: &Arg) -> &'static str {
    match arg.get_num_args() {
        Some(count) if count.takes_values() && !arg.is_positional() => match count.min_values() {
            0 => "[=VALUE]",
            _ => "=VALUE",
        },
        _ => "",
    }
}

/// The defaults that clap applies, and the one in the help of a flag whose default is computed.
fn defaults(arg: &Arg) -> Vec<String> {
    let applied = arg.get_default_values().iter();
    let applied = applied.map(|value| value.display().to_string());
    let described = [arg.get_long_help(), arg.get_help()]
        .into_iter()
        .flatten()
        .find_map(|help| default_in_help(&help.to_string()));
    applied.chain(described).collect()
}

fn default_in_help(help: &str) -> Option<String> {
    let (_, rest) = help.split_once("[default: ")?;
    let (default, _) = rest.lines().next()?.rsplit_once(']')?;
    Some(default.to_owned())
}

fn possible_values(arg: &Arg) -> Vec<String> {
    let values = arg.get_possible_values();
    let spellings = values.iter().map(|value| value.get_name_and_aliases());
    spellings
        .map(|names| Vec::from_iter(names).join("|"))
        .collect()
}

/// ` [LABEL: A, B]`, or nothing if there are no values.
fn labelled(label: &str, values: Vec<String>) -> String {
    if values.is_empty() {
        return String::new();
    }
    format!(" [{label}: {}]", values.join(", "))
}
