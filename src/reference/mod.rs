//! The pages of the reference that the code itself provides. Commands, flags, variables and the man
//! pages come from clap's tree of commands. Errors, metrics and etcd's flags come from the tables
//! that the crates export.
//!
//! These are tests, because no other crate can see the commands, and the program does not need the
//! code. `scripts/reference` runs them.

mod commands;
mod errors;
mod etcd_flags;
mod man;
mod markdown;
mod metrics;
mod template;
mod variables;

use std::{env, fs, path::Path};

use clap::{Arg, Command};

/// If this variable is set, the pages are written instead of compared.
const WRITE_VARIABLE: &str = "QUORATE_REFERENCE_WRITE";
/// The directory for the man pages. Without it, they are checked and thrown away.
const MAN_DIR_VARIABLE: &str = "QUORATE_MAN_DIR";
/// Hidden flags that only `quorate` passes to itself, or that a command inherits but does not use.
/// Each entry is the name of a command and the ID of its flag.
const INTERNAL_FLAGS: [(&str, &str); 3] = [
    ("node", "demo"),
    ("demo", "note"),
    ("announce", "write_out"),
];

/// The root command, with global flags propagated to all subcommands.
fn command_tree() -> Command {
    // The parser detaches a flag from its variable if that is set but empty, and the pages would
    // then omit the variable.
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy();
        let is_setting = name.starts_with("QUORATE_") || name.starts_with("ETCDCTL_");
        assert!(!is_setting || !value.is_empty(), "unset {name}");
    }

    let mut tree = crate::cli::full_parser().disable_help_subcommand(true);
    tree.build();
    tree
}

/// The subcommands of a command and all of theirs, in the order of the help.
fn descendants(command: &Command) -> Vec<&Command> {
    let mut children: Vec<_> = command
        .get_subcommands()
        .filter(|child| !child.is_hide_set())
        .collect();
    children.sort_by_key(|child| (child.get_display_order(), child.get_name()));

    let mut commands = Vec::new();
    for child in children {
        commands.push(child);
        commands.extend(descendants(child));
    }
    commands
}

/// The words that run a command, such as `quorate member add`.
fn command_path(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

/// The synopsis of a command, a line for each form.
fn usage(command: &Command) -> String {
    let usage = command.clone().render_usage().to_string();
    let forms: Vec<_> = usage
        .trim_start_matches("Usage:")
        .lines()
        .map(str::trim)
        .collect();
    forms.join("\n")
}

/// The text at the end of a command's `--help`.
fn notes(command: &Command) -> String {
    let notes = command.get_after_long_help().or(command.get_after_help());
    notes.map(ToString::to_string).unwrap_or_default()
}

/// Whether a paragraph is a table or an example, whose lines must stay as they are.
fn is_preformatted(paragraph: &str) -> bool {
    paragraph.lines().any(|line| line.starts_with(' '))
}

/// The arguments and flags that the reference lists. This omits the flags that are accepted only
/// for compatibility with etcd: they are hidden, have no help text, and are listed on a separate
/// page.
fn documented_args(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| {
        let id = arg.get_id().as_str();
        let is_internal = INTERNAL_FLAGS.contains(&(command.get_name(), id));
        let has_no_effect = arg.is_hide_set() && arg.get_help().is_none();
        id != "help" && !is_internal && !has_no_effect
    })
}

/// Asserts that a page in docs/reference is up to date, or writes it if [`WRITE_VARIABLE`] is set.
fn check_or_write_page(name: &str, expected: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("docs/reference")
        .join(name);
    if env::var_os(WRITE_VARIABLE).is_some() {
        return fs::write(file, expected).unwrap();
    }

    let actual = fs::read_to_string(file).unwrap();
    let difference = actual
        .lines()
        .zip(expected.lines())
        .find(|(old, new)| old != new);
    let (old, new) = difference.unwrap_or_default();
    assert!(
        actual == expected,
        "docs/reference/{name} is out of date: run scripts/reference\n- {old}\n+ {new}"
    );
}

#[test]
fn the_page_of_commands_is_current() {
    check_or_write_page("commands.md", &commands::render_page(&command_tree()));
}

#[test]
fn the_page_of_variables_is_current() {
    check_or_write_page("variables.md", &variables::render_page(&command_tree()));
}

#[test]
fn the_page_of_errors_is_current() {
    check_or_write_page("errors.md", &errors::render_page());
}

#[test]
fn the_page_of_metrics_is_current() {
    check_or_write_page("metrics.md", &metrics::render_page());
}

#[test]
fn the_page_of_etcd_flags_is_current() {
    check_or_write_page("etcd-flags.md", &etcd_flags::render_page());
}

#[test]
fn every_command_and_flag_has_a_help_text() {
    let tree = command_tree();
    for command in descendants(&tree) {
        assert!(command.get_about().is_some(), "{}", command_path(command));
        for arg in documented_args(command) {
            assert!(arg.get_help().is_some(), "{}: {arg}", command_path(command));
        }
    }
}

#[test]
fn every_command_has_a_man_page() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = env::var_os(MAN_DIR_VARIABLE).map_or(temporary.path().to_owned(), Into::into);
    let tree = command_tree();

    for command in [vec![&tree], descendants(&tree)].concat() {
        let name = command_path(command).replace(' ', "-");
        let page = man::render_page(command).unwrap();
        for flag in documented_args(command).filter(|arg| !arg.is_hide_set()) {
            let long = flag.get_long().unwrap_or_default().replace('-', r"\-");
            assert!(page.contains(&long), "{name}: {flag}");
        }
        fs::write(dir.join(format!("{name}.1")), page).unwrap();
    }
}
