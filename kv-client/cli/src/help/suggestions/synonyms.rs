//! Commands that people know from shells, Redis, Consul, kubectl and etcd v2.

use clap::Command;

/// Each entry has words that users type, separated by spaces, and the commands with the same
/// meaning. The first of these commands that exists below the parent command is suggested.
const SYNONYMS: [(&str, &[&str]); 15] = [
    (
        "remove rm rmdir del delete erase unset unlink drop",
        &["del", "delete", "remove", "revoke"],
    ),
    (
        "cat show read print view fetch describe inspect get",
        &["get", "timetolive", "list", "status"],
    ),
    ("ls list dir find scan search tree", &["ls", "list"]),
    ("put set write store update", &["put", "update"]),
    (
        "add create new insert mk touch",
        &["put", "add", "grant", "save"],
    ),
    ("info ping health", &["status", "get", "timetolive", "list"]),
    ("tail follow subscribe monitor", &["watch"]),
    ("log diff blame", &["history"]),
    ("vi vim nano patch", &["edit"]),
    ("members nodes peers", &["member list"]),
    ("backup save", &["snapshot save", "save"]),
    ("restore", &["snapshot"]),
    ("dump", &["export"]),
    ("ttl expire", &["lease", "timetolive"]),
    ("renew", &["lease keep-alive", "keep-alive"]),
];

/// Finds the command below `parent` for which `typed` is a synonym. Also returns its path relative
/// to `parent`, such as `member list`.
pub(super) fn find_equivalent<'a>(
    parent: &'a Command,
    typed: &str,
) -> Option<(&'static str, &'a Command)> {
    let (_, paths) = SYNONYMS
        .iter()
        .find(|(words, _)| words.split(' ').any(|word| word == typed))?;

    paths.iter().find_map(|path| {
        let command = path
            .split(' ')
            .try_fold(parent, |command, name| command.find_subcommand(name))?;
        Some((*path, command))
    })
}
