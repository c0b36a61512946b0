//! `put --file`, `get --raw` and conditional puts.
//!
//! `Shell` runs command lines in a temporary directory, where `./kv` is the client for the servers
//! of a `Target`. The number that starts a target is its count of nodes, and the one that
//! `assert_failure` takes is the exit code.

use std::fs;

use super::{Shell, Target};

#[tokio::test]
async fn binary_values_round_trip_through_put_file_and_get_raw() {
    let shell = Shell::new(Target::start_nodes(1).await);
    let all_bytes: Vec<u8> = (0..=u8::MAX).rev().collect();
    for value in [&all_bytes[..], b"", b"\xef\xbb\xbfa\r\n\n", b"last"] {
        fs::write(shell.dir.path().join("a file"), value).unwrap();
        shell.output("./kv put k --file 'a file' --yes");
        assert_eq!(shell.run("./kv get k --raw").stdout, value);
    }

    for (line, code, cause) in [
        ("./kv put k --file missing", 2, "No such file"),
        ("./kv put k --file /dev/zero", 2, "limit of 64 MiB"),
        ("./kv get k --raw --prefix", 2, "cannot be used with"),
        ("./kv get k --raw -w json", 2, "only with -w simple"),
        ("./kv get missing --raw", 3, "not found"),
    ] {
        shell.run(line).assert_failure(code, cause);
    }
    assert_eq!(shell.output("./kv get k --raw"), "last");
}

fn check_conditional_puts(shell: &Shell) {
    shell
        .run("./kv put k 0 --if-revision 1")
        .assert_failure(4, "does not exist");
    assert_eq!(shell.output("./kv put k 1 --if-absent"), "OK\n");

    shell
        .run("./kv put k 2 --if-absent --ttl 1h")
        .assert_failure(4, "already exists, at revision 2");
    assert_eq!(shell.output("./kv lease list"), "found 0 leases\n");

    assert_eq!(
        shell.output("./kv put k 3 --if-revision 2 --prev-kv"),
        "OK\nk\n1\n"
    );
    shell
        .run("./kv put k 4 --if-revision 2")
        .assert_failure(4, "at revision 3, not 2");
    assert_eq!(shell.output("./kv get k --raw"), "3");
}

#[tokio::test]
async fn a_false_condition_changes_nothing() {
    check_conditional_puts(&Shell::new(Target::start_with_balancer(1).await));
}

#[tokio::test]
async fn conditions_work_with_etcd() {
    let is_etcd_installed = quorate_oracle::is_installed();
    if is_etcd_installed {
        check_conditional_puts(&Shell::new(Target::start_etcd(1).await));
    }
}
