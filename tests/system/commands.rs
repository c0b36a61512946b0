//! Command lines of the client and the node, on real processes.

mod completion;
mod help;
mod late_write;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use quorate_harness::{
    Execute, Process, System, clear_umask, eventually, list_accessible_to_others, quorate,
    quorate_path,
};

/// A command for `line`, whose first word is the name under which the program is called.
fn command_with_arg0(line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = quorate();
    command.arg0(words.next().unwrap()).args(words);
    command
}

/// Runs `quorate ARGS` in a directory. Returns its output, or its error messages if it failed.
fn run_quorate_in(dir: &Path, args: &[&str]) -> Result<String, String> {
    quorate()
        .args(args)
        .current_dir(dir)
        // A busy machine can exceed the default timeouts of 2 s and 5 s.
        .env("ETCDCTL_DIAL_TIMEOUT", "60s")
        .env("ETCDCTL_COMMAND_TIMEOUT", "60s")
        .run()
        .into_result()
}

#[test]
fn invalid_flags_exit_with_2_and_create_no_data_dir() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let variable = [("QUORATE_HEARTBEAT_INTERVAL", "5000")];

    for (args, variables, expected) in [
        (&["--frobnicate"][..], &[][..], "--frobnicate"),
        (&["--election-timeout=soon"], &[], "--election-timeout"),
        (
            &["--election-timeout=90"],
            &[],
            "is too short for --heartbeat-interval 100",
        ),
        (
            &["--listen-client-urls=nonsense"],
            &[],
            "--listen-client-urls",
        ),
        (
            &["--initial-cluster=other=http://localhost:2380"],
            &[],
            "other",
        ),
        (&["--force-new-cluster"], &[], "quorate recover"),
        (
            &[],
            &variable,
            "note: --heartbeat-interval comes from the environment variable QUORATE_HEARTBEAT_INTERVAL",
        ),
    ] {
        let output = quorate()
            .args(["node", "--data-dir"])
            .arg(&data)
            .args(args)
            .env_clear()
            .envs(variables.iter().copied())
            .run();

        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{args:?}: {stderr}");
        assert!(stderr.contains(expected), "{args:?}: {stderr}");
        assert!(!data.exists(), "{args:?}");
    }
}

#[test]
fn symlink_name_selects_the_component() {
    let dir = tempfile::tempdir().unwrap();
    for (name, args, expected) in [
        ("kv-node", &["--help"][..], "--initial-cluster "),
        ("kv-node", &["--frobnicate"], "--frobnicate"),
        ("loadbalancer", &["--help"], "--web-service "),
        ("webapp", &["--help"], "--advertise "),
        ("kv-client", &["--help"], "kv-client put greeting hello"),
        ("kv-client", &["demo"], "unrecognized subcommand 'demo'"),
        // `recover` searches for quorate in the directory of the link's target.
        ("kv-client", &["recover", "--help"], "--into "),
    ] {
        let link = dir.path().join(name);
        if !link.exists() {
            std::os::unix::fs::symlink(quorate_path(), &link).unwrap();
        }

        let printed = Command::new(&link).args(args).run().text();
        assert!(printed.contains(expected), "{name} {args:?}: {printed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_prints_a_command_that_starts_the_node() {
    // Sets the umask to 0, so that only the program itself can make its files private.
    clear_umask();
    let system = System::start(1).await;
    let endpoint = system.kv_address();
    let dir = tempfile::tempdir().unwrap();

    run_quorate_in(
        dir.path(),
        &["put", "greeting", "hello", "--endpoints", &endpoint],
    )
    .unwrap();
    run_quorate_in(
        dir.path(),
        &["snapshot", "save", "backup.db", "--endpoints", &endpoint],
    )
    .unwrap();

    let data_dir_name = "a directory";
    let printed = run_quorate_in(
        dir.path(),
        &[
            "snapshot",
            "restore",
            "backup.db",
            "--data-dir",
            data_dir_name,
        ],
    )
    .unwrap();
    // The last paragraph of the output is the command that starts the node.
    let command = printed.split("\n\n").last().unwrap().trim();
    let mut node = Process::shell("restored", dir.path(), &format!("exec {command}"));

    let flag = "--listen-client-urls ";
    let url = &command[command.find(flag).unwrap() + flag.len()..];
    let url = url.split_whitespace().next().unwrap();
    let greeting = eventually("the restored node serves", || {
        node.assert_no_unexpected_exit();
        let greeting = run_quorate_in(
            dir.path(),
            &["get", "greeting", "--print-value-only", "--endpoints", url],
        );
        async { greeting }
    })
    .await;
    assert_eq!(greeting, "hello\n");
    assert!(
        dir.path().join(data_dir_name).join("wal").exists(),
        "the node uses the restored directory"
    );

    node.kill();
    // No file is accessible to other users.
    for name in ["backup.db", data_dir_name] {
        assert_eq!(
            list_accessible_to_others(&dir.path().join(name)),
            [] as [&Path; 0]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragmenting_through_the_balancer_reaches_every_member() {
    let system = System::start(3).await;
    let members = system.cluster.urls();
    let dir = tempfile::tempdir().unwrap();
    let expected_output = |urls: &[String]| -> String {
        urls.iter()
            .map(|url| format!("Finished defragmenting etcd member[{url}]\n"))
            .collect()
    };

    let via_balancer =
        run_quorate_in(dir.path(), &["defrag", "--endpoints", &system.kv_address()]).unwrap();
    let mut lines: Vec<&str> = via_balancer.lines().collect();
    lines.sort_unstable();
    let sorted = lines.join("\n") + "\n";
    assert_eq!(sorted, expected_output(&members));

    let via_member = run_quorate_in(dir.path(), &["defrag", "--endpoints", &members[1]]).unwrap();
    assert_eq!(via_member, expected_output(&members[1..2]));
}
