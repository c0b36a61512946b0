//! Snapshots of the command line. They are taken here because no other crate can see the commands.

use std::cell::RefCell;

use kv_cli::Cli;
use kv_node::cli::like_etcd;
use quorate_harness::surface::{self, Entries};

use super::{NODE, PROGRAM, full_parser};

#[test]
fn command_line_matches_the_snapshot() {
    let client_flags = surface::global_flags(Cli::parser(PROGRAM));
    let entries = surface::command_line_with_shared_flags(PROGRAM, full_parser(), &client_flags);
    surface::assert_snapshot("command-line", &entries);
}

/// These variables are not in clap's tree, but a node asks for each of them.
#[test]
fn etcd_variables_match_the_snapshot() {
    let variables = RefCell::new(Entries::new());
    let record_variable = |name: &str| {
        if name.starts_with("ETCD_") {
            variables.borrow_mut().insert(name.to_owned());
        }
        None
    };
    let node = full_parser().find_subcommand(NODE).cloned().unwrap();
    // `rewrite` is `translate` with the warnings printed to standard error.
    like_etcd::rewrite(&node, [], record_variable, |_| Ok(String::new())).unwrap();

    surface::assert_snapshot("etcd-variables", &variables.into_inner());
}
