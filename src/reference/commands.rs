//! docs/reference/commands.md: every command with its flags.

use clap::{Arg, Command};

use super::markdown::{NOTICE, block, code, paragraphs, table, text};
use super::{descendants, documented, notes, path, usage};

const INTRODUCTION: &str = "\
`man quorate-COMMAND` shows the same texts, and `quorate COMMAND --help` a summary.
A flag takes precedence over its [variable](variables.md).
A node also accepts `--config-file` and [etcd's other flags](etcd-flags.md). See also [exit codes](errors.md#exit-codes) and the
[accepted forms of values](input.md).";

pub(super) fn page(tree: &Command) -> String {
    let mut client = kv_cli::internals::Cli::parser("quorate");
    client.build();
    let shared: Vec<_> = documented(&client)
        .filter(|arg| arg.is_global_set())
        .collect();
    let bench = tree.find_subcommand("bench").unwrap();
    let bench_put = bench.find_subcommand("put").unwrap();
    let mut parts = vec![
        NOTICE.to_owned(),
        "# Commands and flags".to_owned(),
        INTRODUCTION.to_owned(),
        index(tree),
        "## Flags of all client commands".to_owned(),
        "They can come before or after the command.".to_owned(),
        flags(&shared),
    ];
    parts.extend(paragraphs(&kv_cli::after_long_help("quorate")));
    parts.extend(
        descendants(tree)
            .into_iter()
            .flat_map(|command| section(command, &shared, bench_put)),
    );
    parts.join("\n\n") + "\n"
}

/// A link to the section of a command.
fn link(command: &Command) -> String {
    let path = path(command);
    let name = path.trim_start_matches("quorate ");
    format!("[{}](#{})", code(name), path.replace(' ', "-"))
}

fn is_top_level(command: &Command) -> bool {
    path(command).split(' ').count() == 2
}

fn index(tree: &Command) -> String {
    let row = |command: &Command| {
        let about = command
            .get_about()
            .map(ToString::to_string)
            .unwrap_or_default();
        [link(command), text(&about)]
    };
    let commands = descendants(tree)
        .into_iter()
        .filter(|command| is_top_level(command));
    table(
        ["command", "purpose"],
        &commands.map(row).collect::<Vec<_>>(),
    )
}

/// `shared` are the flags of all client commands, which are listed only once. So are the flags of
/// `base`, if the command has them all.
fn section(command: &Command, shared: &[&Arg], base: &Command) -> Vec<String> {
    let level = if is_top_level(command) { "##" } else { "###" };
    let mut parts = vec![format!("{level} {}", path(command))];
    let about = command.get_long_about().or(command.get_about());
    parts.extend(paragraphs(
        &about.map(ToString::to_string).unwrap_or_default(),
    ));
    let aliases: Vec<_> = command.get_all_aliases().map(code).collect();
    if !aliases.is_empty() {
        parts.push(format!("Also called {}.", aliases.join(", ")));
    }
    parts.push(block(&usage(command)));

    let is_shared =
        |arg: &&Arg| arg.is_global_set() && shared.iter().any(|other| row(other) == row(arg));
    let (inherited, mut own): (Vec<_>, Vec<_>) = documented(command).partition(is_shared);
    let extends_base =
        path(command) != path(base) && documented(base).all(|arg| has_flag(command, arg));
    if extends_base {
        own.retain(|arg| !has_flag(base, arg));
        parts.push(format!("The flags and notes of {} apply.", link(base)));
    }
    let mut headings = Vec::new();
    for heading in [None]
        .into_iter()
        .chain(own.iter().map(|arg| arg.get_help_heading()))
    {
        if !headings.contains(&heading) {
            headings.push(heading);
        }
    }
    for heading in headings {
        let below: Vec<_> = own
            .iter()
            .copied()
            .filter(|arg| arg.get_help_heading() == heading)
            .collect();
        parts.extend(heading.map(|heading| format!("**{heading}**")));
        parts.extend((!below.is_empty()).then(|| flags(&below)));
    }
    if !inherited.is_empty() && is_top_level(command) {
        parts.push(
            "Also takes the [flags of all client commands](#flags-of-all-client-commands)."
                .to_owned(),
        );
    }
    if !extends_base || own_notes(command) != own_notes(base) {
        parts.extend(paragraphs(&own_notes(command)));
    }
    parts
}

fn has_flag(command: &Command, arg: &Arg) -> bool {
    documented(command).any(|other| row(other) == row(arg))
}

/// The notes of a command, without those that all client commands end with.
fn own_notes(command: &Command) -> String {
    let shared = kv_cli::after_long_help("quorate");
    let notes = notes(command);
    let own = notes
        .split("\n\n")
        .filter(|paragraph| !shared.contains(paragraph));
    own.collect::<Vec<_>>().join("\n\n")
}

fn flags(args: &[&Arg]) -> String {
    let rows: Vec<_> = args.iter().map(|arg| row(arg)).collect();
    table(["flag and variable", "default", "meaning"], &rows)
}

fn row(arg: &Arg) -> [String; 3] {
    let help = arg.get_long_help().or(arg.get_help());
    let help = help.map(ToString::to_string).unwrap_or_default();
    // Defaults that clap does not know are at the end of the help text.
    let (help, default) = match help
        .strip_suffix(']')
        .and_then(|help| help.split_once("[default: "))
    {
        Some((help, default)) => (help, text(default)),
        None => (help.as_str(), default(arg)),
    };
    [names(arg), default, text(help) + &values(arg)]
}

fn takes_value(arg: &Arg) -> bool {
    arg.get_action().takes_values()
}

/// Whether it is on or off, and takes a value only after `=`.
fn is_switch(arg: &Arg) -> bool {
    !takes_value(arg) || arg.is_require_equals_set()
}

fn names(arg: &Arg) -> String {
    let long = match arg.get_long() {
        Some(long) if is_switch(arg) => format!("--{long}"),
        _ => arg.to_string(),
    };
    let mut names = vec![match arg.get_short() {
        Some(short) => format!("-{short}, {long}"),
        None => long,
    }];
    let short_aliases = arg.get_all_short_aliases().unwrap_or_default();
    names.extend(short_aliases.iter().map(|alias| format!("-{alias}")));
    let aliases = arg.get_all_aliases().unwrap_or_default();
    names.extend(aliases.iter().map(|alias| format!("--{alias}")));
    names.extend(arg.get_env().map(|name| name.display().to_string()));
    let names: Vec<_> = names.iter().map(|name| code(name)).collect();
    names.join("<br>")
}

fn default(arg: &Arg) -> String {
    if arg.is_required_set() {
        return "required".to_owned();
    }
    let values: Vec<_> = arg
        .get_default_values()
        .iter()
        .map(|value| value.to_string_lossy())
        .collect();
    match values.join(",").as_str() {
        "" => String::new(),
        "false" if is_switch(arg) => String::new(),
        values => code(values),
    }
}

/// The possible values, a line for each one that has a description.
fn values(arg: &Arg) -> String {
    let mut values = arg.get_possible_values();
    values.retain(|value| !value.is_hide_set());
    if values.is_empty() || is_switch(arg) || arg.is_hide_possible_values_set() {
        return String::new();
    }
    if values.iter().all(|value| value.get_help().is_none()) {
        let names: Vec<_> = values.iter().map(|value| code(value.get_name())).collect();
        return format!("<br>One of {}", names.join(", "));
    }
    let lines = values.iter().map(|value| match value.get_help() {
        Some(help) => format!(
            "<br>{}: {}",
            code(value.get_name()),
            text(&help.to_string())
        ),
        None => format!("<br>{}", code(value.get_name())),
    });
    lines.collect()
}
