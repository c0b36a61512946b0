//! docs/reference/variables.md: every environment variable, with the flag that it sets.

use std::collections::BTreeMap;

use clap::Command;
use kv_node::cli::like_etcd;

use super::commands::link;
use super::markdown::{code, table};
use super::{descendants, documented};

/// The page, with a placeholder for each table.
const TEMPLATE: &str = include_str!("variables.md.in");
const CLIENT: &str = "[all client commands](commands.md#flags-of-all-client-commands)";

pub(super) fn page(tree: &Command) -> String {
    let of_node = like_etcd::variables(tree.find_subcommand(crate::cli::NODE).unwrap());
    let (mut own, mut etcdctl) = (Vec::new(), Vec::new());
    for ((variable, flag), commands) in readers(tree) {
        let of_etcd = format!("ETCD_{}", flag.replace('-', "_").to_uppercase());
        let is_read =
            commands.iter().any(|link| link.contains("#quorate-node")) && of_node.contains(&of_etcd);
        let (name, flag, commands) = (code(&variable), code(&format!("--{flag}")), commands.join(", "));
        match variable.starts_with("ETCDCTL_") {
            true => etcdctl.push([name, flag, commands]),
            false => own.push([
                name,
                flag,
                commands,
                if is_read { code(&of_etcd) } else { String::new() },
            ]),
        }
    }
    TEMPLATE
        .replace(
            "{{own}}",
            &table(["variable", "flag", "commands", "a node also reads"], &own),
        )
        .replace("{{etcdctl}}", &table(["variable", "flag", "commands"], &etcdctl))
}

/// For each variable and its flag, links to the commands that have them.
fn readers(tree: &Command) -> BTreeMap<(String, String), Vec<String>> {
    let mut readers = BTreeMap::<_, Vec<_>>::new();
    for command in descendants(tree) {
        for arg in documented(command) {
            let (Some(variable), Some(flag)) = (arg.get_env(), arg.get_long()) else {
                continue;
            };
            let reader = match arg.is_global_set() && variable.to_string_lossy().starts_with("ETCDCTL_") {
                true => CLIENT.to_owned(),
                false => link(command, "commands.md"),
            };
            let known = readers
                .entry((variable.display().to_string(), flag.to_owned()))
                .or_default();
            if !known.contains(&reader) {
                known.push(reader);
            }
        }
    }
    readers
}
