//! docs/reference/variables.md: the environment variables that the page of commands does not show.

use clap::Command;
use kv_node::cli::like_etcd;

use super::documented_args;
use super::markdown::inline_code;

/// The page, with a placeholder for etcd's variables.
const TEMPLATE: &str = include_str!("variables.md.in");

pub(super) fn render_page(tree: &Command) -> String {
    let node = tree.find_subcommand(crate::cli::NODE).unwrap();
    let accepted_etcd_variables = like_etcd::variables(node);
    let mut names: Vec<String> = documented_args(node)
        .filter(|arg| arg.get_env().is_some())
        .filter_map(|arg| arg.get_long())
        .map(|flag| format!("ETCD_{}", flag.replace('-', "_").to_uppercase()))
        .filter(|name| accepted_etcd_variables.contains(name))
        .collect();
    names.sort();

    let items: Vec<String> = names
        .iter()
        .map(|name| format!("- {}", inline_code(name)))
        .collect();
    TEMPLATE.replace("{{etcd}}", &items.join("\n"))
}
