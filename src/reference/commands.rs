//! docs/reference/commands.md: every command with its flags.

use clap::{Arg, Command};

use super::markdown::{GENERATED_NOTICE, code_block, inline_code, inline_text, paragraphs, table};
use super::{command_path, descendants, documented_args, notes, usage};

const INTRODUCTION: &str = "\
`man quorate-COMMAND` shows the same texts, and `quorate COMMAND --help` a summary.
A flag takes precedence over its [variable](variables.md).
A node also accepts `--config-file` and [etcd's other flags](etcd-flags.md). See also [exit codes](errors.md#exit-codes) and the
[accepted forms of values](input.md).";

pub(super) fn render_page(tree: &Command) -> String {
    let mut client = kv_cli::Cli::parser("quorate");
    client.build();
    let client_flags: Vec<_> = documented_args(&client)
        .filter(|arg| arg.is_global_set())
        .collect();
    // Commands that have all flags of `bench put` refer to its section instead of repeating them.
    let bench = tree.find_subcommand("bench").unwrap();
    let bench_put = bench.find_subcommand("put").unwrap();

    let mut parts = vec![
        GENERATED_NOTICE.to_owned(),
        "# Commands and flags".to_owned(),
        INTRODUCTION.to_owned(),
        index_table(tree),
        "## Flags of all client commands".to_owned(),
        "They can come before or after the command.".to_owned(),
        flag_table(&client_flags),
    ];
    parts.extend(paragraphs(&kv_cli::after_long_help("quorate")));
    parts.extend(
        descendants(tree)
            .into_iter()
            .flat_map(|command| command_section(command, &client_flags, bench_put)),
    );

    parts.join("\n\n") + "\n"
}

/// A link to the section of a command.
fn section_link(command: &Command) -> String {
    let path = command_path(command);
    let name = path.trim_start_matches("quorate ");
    format!("[{}](#{})", inline_code(name), path.replace(' ', "-"))
}

/// Whether the command is a direct subcommand of `quorate`.
fn is_top_level(command: &Command) -> bool {
    command_path(command).split(' ').count() == 2
}

fn index_table(tree: &Command) -> String {
    let mut rows = Vec::new();
    for command in descendants(tree) {
        if is_top_level(command) {
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            rows.push([section_link(command), inline_text(&about)]);
        }
    }
    table(["command", "purpose"], &rows)
}

/// The paragraphs about one command.
///
/// `client_flags` are the flags of all client commands, which are listed only once. So are the
/// flags of `bench_put`, if the command has them all.
fn command_section(command: &Command, client_flags: &[&Arg], bench_put: &Command) -> Vec<String> {
    let level = if is_top_level(command) { "##" } else { "###" };
    let mut parts = vec![format!("{level} {}", command_path(command))];
    let about = command.get_long_about().or(command.get_about());
    parts.extend(paragraphs(
        &about.map(ToString::to_string).unwrap_or_default(),
    ));
    let aliases: Vec<_> = command.get_all_aliases().map(inline_code).collect();
    if !aliases.is_empty() {
        parts.push(format!("Also called {}.", aliases.join(", ")));
    }
    parts.push(code_block(&usage(command)));

    let (inherited, mut specific): (Vec<_>, Vec<_>) = documented_args(command).partition(|arg| {
        arg.is_global_set()
            && client_flags
                .iter()
                .any(|other| flag_row(other) == flag_row(arg))
    });
    let has_all_bench_put_flags = command_path(command) != command_path(bench_put)
        && documented_args(bench_put).all(|arg| has_flag(command, arg));
    if has_all_bench_put_flags {
        specific.retain(|arg| !has_flag(bench_put, arg));
        parts.push(format!(
            "The flags and notes of {} apply.",
            section_link(bench_put)
        ));
    }

    parts.extend(flag_tables_by_heading(&specific));

    if !inherited.is_empty() && is_top_level(command) {
        parts.push(
            "Also takes the [flags of all client commands](#flags-of-all-client-commands)."
                .to_owned(),
        );
    }
    let repeats_bench_put_notes =
        has_all_bench_put_flags && specific_notes(command) == specific_notes(bench_put);
    if !repeats_bench_put_notes {
        parts.extend(paragraphs(&specific_notes(command)));
    }
    parts
}

/// A table of the flags without a heading, and then each heading with the table of its flags.
fn flag_tables_by_heading(args: &[&Arg]) -> Vec<String> {
    let mut headings = vec![None];
    for arg in args {
        let heading = arg.get_help_heading();
        if !headings.contains(&heading) {
            headings.push(heading);
        }
    }

    let mut parts = Vec::new();
    for heading in headings {
        if let Some(heading) = heading {
            parts.push(format!("**{heading}**"));
        }

        let mut group = args.to_vec();
        group.retain(|arg| arg.get_help_heading() == heading);
        if !group.is_empty() {
            parts.push(flag_table(&group));
        }
    }
    parts
}

/// Whether the command has a flag with the same names, default and help.
fn has_flag(command: &Command, arg: &Arg) -> bool {
    documented_args(command).any(|other| flag_row(other) == flag_row(arg))
}

/// The notes at the end of a command's `--help`, without those that all client commands share.
fn specific_notes(command: &Command) -> String {
    let shared_notes = kv_cli::after_long_help("quorate");
    let notes = notes(command);
    let specific = notes
        .split("\n\n")
        .filter(|paragraph| !shared_notes.contains(paragraph));
    specific.collect::<Vec<_>>().join("\n\n")
}

fn flag_table(args: &[&Arg]) -> String {
    let rows: Vec<_> = args.iter().map(|arg| flag_row(arg)).collect();
    table(["flag and variable", "default", "meaning"], &rows)
}

/// The cells of a flag in `flag_table`: its names, its default and its meaning.
fn flag_row(arg: &Arg) -> [String; 3] {
    let help = arg.get_long_help().or(arg.get_help());
    let help = help.map(ToString::to_string).unwrap_or_default();

    // Defaults that clap does not know are at the end of the help text.
    let (help, default) = match help
        .strip_suffix(']')
        .and_then(|help| help.split_once("[default: "))
    {
        Some((help, default)) => (help, inline_text(default)),
        None => (help.as_str(), format_default(arg)),
    };
    [
        format_names(arg),
        default,
        inline_text(help) + &format_possible_values(arg),
    ]
}

fn takes_value(arg: &Arg) -> bool {
    arg.get_action().takes_values()
}

/// Whether the flag is a boolean: it takes no value, or only an optional one after `=`.
fn is_switch(arg: &Arg) -> bool {
    !takes_value(arg) || arg.is_require_equals_set()
}

fn format_names(arg: &Arg) -> String {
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

    let names: Vec<_> = names.iter().map(|name| inline_code(name)).collect();
    names.join("<br>")
}

fn format_default(arg: &Arg) -> String {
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
        values => inline_code(values),
    }
}

/// The possible values, a line for each one that has a description.
fn format_possible_values(arg: &Arg) -> String {
    let mut values = arg.get_possible_values();
    values.retain(|value| !value.is_hide_set());
    if values.is_empty() || is_switch(arg) || arg.is_hide_possible_values_set() {
        return String::new();
    }

    if values.iter().all(|value| value.get_help().is_none()) {
        let names: Vec<_> = values
            .iter()
            .map(|value| inline_code(value.get_name()))
            .collect();
        return format!("<br>One of {}", names.join(", "));
    }

    let lines = values.iter().map(|value| match value.get_help() {
        Some(help) => format!(
            "<br>{}: {}",
            inline_code(value.get_name()),
            inline_text(&help.to_string())
        ),
        None => format!("<br>{}", inline_code(value.get_name())),
    });
    lines.collect()
}
