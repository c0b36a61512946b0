//! Finds variables that look like settings but have no effect.

use anyhow::ensure;
use clap::Command;
use kv_node::cli::like_etcd;
use kv_process::{child::EXIT_WITH_PARENT, settings};

/// Our variables that belong to no flag. The last one is for the build, whose environment
/// `cargo run` passes on.
const WITHOUT_FLAG: [&str; 4] = [
    EXIT_WITH_PARENT,
    "QUORATE_READ_MEMORY_BYTES",
    "QUORATE_BACKUP",
    "QUORATE_COMMIT",
];

/// A warning about `QUORATE_…` variables that no subcommand of `whole` reads, if `running` has such
/// variables. Those of other subcommands are in order, because programs can share an env file.
pub(crate) fn unknown(whole: &Command, running: &Command, is_node: bool) -> Option<String> {
    let mut own = of(running);
    if !own.iter().any(|name| name == "QUORATE_LOG_LEVEL") {
        return None;
    }
    let known: Vec<_> = whole.get_subcommands().flat_map(of).collect();
    let mut names = settings::variable_names("QUORATE_");
    names.retain(|name| !known.contains(name) && !WITHOUT_FLAG.contains(&name.as_str()));
    own.extend(WITHOUT_FLAG.map(str::to_owned));
    if is_node {
        own.extend(like_etcd::variables(running));
    }
    warning("Quorate", &names, &own)
}

/// Adds a warning about `ETCD_…` variables that set nothing.
///
/// # Errors
/// If one that sets something is not UTF-8.
pub(crate) fn check_those_of_etcd(
    node: &Command,
    warnings: &mut Vec<String>,
) -> anyhow::Result<()> {
    let mut known = like_etcd::variables(node);
    let names = settings::variable_names("ETCD_");
    let (used, unknown): (Vec<_>, Vec<_>) =
        names.into_iter().partition(|name| known.contains(name));
    for name in used {
        ensure!(
            std::env::var(&name).is_ok(),
            "{name} is not UTF-8: save its file as UTF-8"
        );
    }
    known.extend(of(node));
    warnings.extend(warning("etcd", &unknown, &known));
    Ok(())
}

/// The variables of a command's flags.
fn of(command: &Command) -> Vec<String> {
    let names = command
        .get_arguments()
        .filter_map(|arg| arg.get_env()?.to_str());
    names.map(str::to_owned).collect()
}

fn warning(program: &str, unknown: &[String], known: &[String]) -> Option<String> {
    let describe = |name: &String| match settings::similar_variable(name, known) {
        Some(meant) => format!("{} (did you mean {meant}?)", name.escape_debug()),
        None => name.escape_debug().to_string(),
    };
    let names: Vec<_> = unknown.iter().map(describe).collect();
    let names = names.join(", ");
    (!names.is_empty()).then(|| {
        format!("these variables are not settings of {program}, and have no effect: {names}")
    })
}
