//! Checks which command the binary runs when it is started through a symlink such as `etcd`, and
//! that it accepts the flags of etcd that are handled before clap parses the command line.

use std::os::unix::fs::symlink;

use quorate_harness::quorate_path;
use quorate_harness::surface::{Entries, assert_snapshot};

use super::program::Invocation;

/// The name of a link, its arguments, and text that only the intended command prints.
const CASES: [(&str, &str, &str); 10] = [
    ("etcd", "--help", "--listen-peer-urls"),
    ("etcd", "--version", "etcd Version: "),
    ("etcd", "-version", "etcd Version: "),
    ("etcd", "--config-file missing", "--config-file missing:"),
    ("etcdctl", "version", "API version: "),
    ("kv-node", "--help", "--listen-peer-urls"),
    ("kv-client", "--help", "--dial-timeout"),
    ("kv-client", "version", "API version: "),
    ("loadbalancer", "--help", "--listen-stats"),
    ("webapp", "--help", "--host-name"),
];

#[tokio::test]
async fn symlink_behavior_matches_the_snapshot() {
    let mut entries = Entries::new();
    for (name, arguments, expected) in CASES {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join(name);
        symlink(quorate_path(), &link).unwrap();

        if Invocation::new(&link, dir.path(), arguments)
            .combined_output()
            .await
            .contains(expected)
        {
            entries.insert(format!("{name} {arguments} prints {expected:?}"));
        }
    }

    assert_snapshot("links", &entries);
}
