//! Tests the launcher: the `kv-client` binary from `cargo install`, which runs the `quorate` binary
//! in the same directory. All other tests of the command line also use it.

use std::fs;
use std::os::unix::fs::symlink;

use tokio::process::Command;

use crate::process::run_to_completion;

const EMPTY_STDIN: &str = "";

#[tokio::test]
async fn launcher_works_through_a_link_with_another_name() {
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("kv");
    symlink(env!("CARGO_BIN_EXE_kv-client"), &link).unwrap();

    let output = run_to_completion(Command::new(link).arg("--help"), EMPTY_STDIN).await;
    let help = String::from_utf8(output.stdout).unwrap();
    assert!(help.contains("kv-client put greeting hello"), "{help}");
}

/// Under the name `etcdctl`, a put whose value would come from an empty standard input is refused.
#[tokio::test]
async fn a_link_named_etcdctl_has_the_guards_of_etcdctl() {
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("etcdctl");
    symlink(env!("CARGO_BIN_EXE_kv-client"), &link).unwrap();
    let port_count = 1;
    let unused_port = kv_process::ports::reserve(port_count).unwrap();
    let endpoints_flag = format!("--endpoints=127.0.0.1:{unused_port}");

    let output = run_to_completion(
        Command::new(link).args(["put", "key", &endpoints_flag]),
        EMPTY_STDIN,
    )
    .await;
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("standard input is empty"), "{stderr}");
}

#[tokio::test]
async fn launcher_reports_a_missing_quorate_binary() {
    for (name, cause) in [
        ("kv-client", "quorate: No such file"),
        ("quorate", "quorate is kv-client under another name"),
    ] {
        // The launcher would resolve a symbolic link and find the real `quorate`. A hard link must
        // be on the same file system as the binary.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let launcher = dir.path().join(name);
        fs::hard_link(env!("CARGO_BIN_EXE_kv-client"), &launcher).unwrap();

        let output = run_to_completion(Command::new(launcher).arg("--help"), EMPTY_STDIN).await;
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(cause), "{stderr}");
    }
}
