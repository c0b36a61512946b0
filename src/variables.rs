//! Finds environment variables that look like settings but have no effect. Most cause a warning.
//! They are refused if the command would otherwise reach another cluster or protect less.

use anyhow::ensure;
use clap::{ArgMatches, Command};
use kv_cli::flag_variables;
use kv_node::cli::like_etcd;
use kv_process::settings::{ValueError, variable_names as names_in_environment};
use kv_process::{child::EXIT_WITH_PARENT, settings};

/// Our variables that belong to no flag. The last one is for the build, whose environment
/// `cargo run` passes on.
const VARIABLES_WITHOUT_FLAG: [&str; 4] = [
    EXIT_WITH_PARENT,
    // Limits a node's memory for responses.
    "QUORATE_READ_MEMORY_BYTES",
    // Gives the path of a new backup to the `--backup-command` of a node.
    "QUORATE_BACKUP",
    "QUORATE_COMMIT",
];

/// The variables that docker-compose.yml reads, except those that also belong to a flag. A server
/// inherits them if it is started in a terminal that runs Compose.
const COMPOSE_VARIABLES: [&str; 11] = [
    "QUORATE_BALANCER_USER",
    "QUORATE_BIND",
    "QUORATE_HEALTH",
    "QUORATE_HTTP_PORT",
    "QUORATE_IMAGE",
    "QUORATE_KV_PORT",
    "QUORATE_PUBLISH",
    "QUORATE_PUBLISH_REDIRECT",
    "QUORATE_SITE_CERTS",
    "QUORATE_STATS_PORT",
    "QUORATE_WEB_USER",
];

/// A warning about `QUORATE_…` variables that no subcommand of `root` reads. `None` if there are
/// none, or if the `running` subcommand is not a server.
pub(crate) fn unknown_variables_warning(
    root: &Command,
    running: &Command,
    is_node: bool,
) -> Option<String> {
    if !is_server(running) {
        return None;
    }

    let mut suggestions = flag_variables(running);
    suggestions.extend(VARIABLES_WITHOUT_FLAG.map(str::to_owned));
    if is_node {
        suggestions.extend(like_etcd::variables(running));
    }
    format_warning("Quorate", &unknown_variables(root), &suggestions)
}

/// Checks the variables of the `running` subcommand, if it is a server. It has parsed `matches`.
/// `checks_etcd_variables` includes the `ETCD_…` variables of a node.
///
/// # Errors
/// If one is a misspelling of a setting that selects the cluster or protects it.
pub(crate) fn refuse_misspelled_variables(
    root: &Command,
    running: &Command,
    matches: &ArgMatches,
    checks_etcd_variables: bool,
) -> Result<(), ValueError> {
    if !is_server(running) {
        return Ok(());
    }

    let mut unknown = unknown_variables(root);
    // A name that is closer to a variable of another subcommand is meant for that one.
    let mut known = flag_variables(running);
    known.extend(root.get_subcommands().flat_map(flag_variables));

    if checks_etcd_variables {
        let supported = like_etcd::variables(running);
        let names = names_in_environment("ETCD_").into_iter();
        unknown.extend(names.filter(|name| !supported.contains(name)));
        known.extend(supported);
    }
    settings::refuse_misspelled(running, matches, &unknown, &known)
}

/// The `QUORATE_…` variables that no subcommand of `root` reads. Those of other subcommands are
/// accepted, because programs can share an env file.
fn unknown_variables(root: &Command) -> Vec<String> {
    let supported: Vec<_> = root.get_subcommands().flat_map(flag_variables).collect();
    let mut unknown = names_in_environment("QUORATE_");
    unknown.retain(|name| {
        !supported.contains(name)
            && !VARIABLES_WITHOUT_FLAG.contains(&name.as_str())
            && !COMPOSE_VARIABLES.contains(&name.as_str())
    });
    unknown
}

/// All servers have a log level, and no other command has one.
fn is_server(command: &Command) -> bool {
    flag_variables(command).contains(&"QUORATE_LOG_LEVEL".to_owned())
}

/// Adds a warning about `ETCD_…` variables that have no effect.
///
/// # Errors
/// If the value of a supported variable is not UTF-8.
pub(crate) fn check_etcd_variables(
    node: &Command,
    warnings: &mut Vec<String>,
) -> anyhow::Result<()> {
    let mut supported = like_etcd::variables(node);
    let names = names_in_environment("ETCD_");
    let (used, unknown): (Vec<_>, Vec<_>) =
        names.into_iter().partition(|name| supported.contains(name));

    for name in used {
        ensure!(
            std::env::var(&name).is_ok(),
            "{name} is not UTF-8: save its file as UTF-8"
        );
    }

    supported.extend(flag_variables(node));
    warnings.extend(format_warning("etcd", &unknown, &supported));
    Ok(())
}

fn format_warning(program: &str, unknown: &[String], suggestions: &[String]) -> Option<String> {
    if unknown.is_empty() {
        return None;
    }

    let mut names = Vec::new();
    for name in unknown {
        names.push(match settings::similar_variable(name, suggestions) {
            Some(similar) => format!("{} (did you mean {similar}?)", name.escape_debug()),
            None => name.escape_debug().to_string(),
        });
    }

    let names = names.join(", ");
    Some(format!(
        "these variables are not settings of {program}, and have no effect: {names}"
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cli::full_parser;

    #[test]
    fn compose_variables_are_those_of_the_file_without_a_flag() {
        let file = include_str!("../docker-compose.yml");
        let root = full_parser();
        let of_flags: Vec<_> = root.get_subcommands().flat_map(flag_variables).collect();

        let references = file.split("${").skip(1);
        let in_file: BTreeSet<&str> = references
            .filter_map(|reference| reference.split([':', '}']).next())
            .filter(|name| name.starts_with("QUORATE_"))
            .filter(|name| !of_flags.iter().any(|flag| flag == name))
            .collect();
        assert_eq!(in_file, BTreeSet::from(COMPOSE_VARIABLES));
    }
}
