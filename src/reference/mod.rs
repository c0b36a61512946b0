//! The reference of commands, flags and variables, and the man pages, all from clap's tree of
//! commands.
//!
//! These are tests, because no other crate can see the commands, and the program does not need the
//! code. `scripts/reference` runs them.

mod commands;
mod man;
mod markdown;
mod variables;

use std::{env, fs, path::Path};

use clap::{Arg, Command};

/// If this variable is set, the pages are written instead of compared.
const WRITE: &str = "QUORATE_REFERENCE_WRITE";
/// The folder for the man pages. Without it, they are checked and thrown away.
const MAN_DIR: &str = "QUORATE_MAN_DIR";
/// Hidden flags that only `quorate` passes to itself, or that a command inherits but does not use.
const INTERNAL: [(&str, &str); 3] = [
    ("node", "demo"),
    ("demo", "note"),
    ("announce", "write_out"),
];

/// All commands, with their global flags passed on.
fn tree() -> Command {
    // A flag forgets its variable while that is empty.
    let is_setting = |name: &str| name.starts_with("QUORATE_") || name.starts_with("ETCDCTL_");
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy();
        assert!(!is_setting(&name) || !value.is_empty(), "unset {name}");
    }
    let mut tree = crate::cli::whole().disable_help_subcommand(true);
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
    let with_descendants = |child| [vec![child], descendants(child)].concat();
    children.into_iter().flat_map(with_descendants).collect()
}

/// The words that run a command, such as `quorate member add`.
fn path(command: &Command) -> &str {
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
fn is_laid_out(paragraph: &str) -> bool {
    paragraph.lines().any(|line| line.starts_with(' '))
}

/// The arguments and flags that are for users. etcd's flags without effect have no help, and a page
/// of their own.
fn documented(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| {
        let id = arg.get_id().as_str();
        let is_internal = INTERNAL.contains(&(command.get_name(), id));
        let is_only_accepted = arg.is_hide_set() && arg.get_help().is_none();
        id != "help" && !is_internal && !is_only_accepted
    })
}

fn check(name: &str, expected: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("docs/reference")
        .join(name);
    if env::var_os(WRITE).is_some() {
        return fs::write(file, expected).unwrap();
    }
    let found = fs::read_to_string(file).unwrap();
    let difference = found
        .lines()
        .zip(expected.lines())
        .find(|(old, new)| old != new);
    let (old, new) = difference.unwrap_or_default();
    assert!(
        found == expected,
        "docs/reference/{name} is out of date: run scripts/reference\n- {old}\n+ {new}"
    );
}

#[test]
fn the_page_of_commands_is_current() {
    check("commands.md", &commands::page(&tree()));
}

#[test]
fn the_page_of_variables_is_current() {
    check("variables.md", &variables::page(&tree()));
}

#[test]
fn every_command_and_flag_has_a_help_text() {
    let tree = tree();
    for command in descendants(&tree) {
        assert!(command.get_about().is_some(), "{}", path(command));
        for arg in documented(command) {
            assert!(arg.get_help().is_some(), "{}: {arg}", path(command));
        }
    }
}

#[test]
fn every_command_has_a_man_page() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = env::var_os(MAN_DIR).map_or(temporary.path().to_owned(), Into::into);
    let tree = tree();
    for command in [vec![&tree], descendants(&tree)].concat() {
        let name = path(command).replace(' ', "-");
        let page = man::page(command).unwrap();
        for flag in documented(command).filter(|arg| !arg.is_hide_set()) {
            let long = flag.get_long().unwrap_or_default().replace('-', r"\-");
            assert!(page.contains(&long), "{name}: {flag}");
        }
        fs::write(dir.join(format!("{name}.1")), page).unwrap();
    }
}
