//! Compares the commands with etcdctl's, against a real etcd, if both are installed
//! (`scripts/oracle`).

use std::process::{Output, Stdio};

use quorate_oracle::Etcd;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::process::{kv_client_command, run_to_completion};

const EXIT_ERROR: i32 = 1;
const EXIT_USAGE: i32 = 2;
const EXIT_NOT_FOUND: i32 = 3;

/// Our command, with etcd as its only endpoint.
pub(crate) fn client_command(etcd: &Etcd, args: &[&str]) -> Command {
    kv_client_command(&etcd.address, args)
}

/// Runs our command to the end, with this standard input.
async fn run_with_input(etcd: &Etcd, args: &[&str], input: &str) -> Output {
    run_to_completion(&mut client_command(etcd, args), input).await
}

/// Runs our command. Returns its exit code and standard output.
async fn run(etcd: &Etcd, args: &[&str]) -> (i32, String) {
    let output = run_with_input(etcd, args, "").await;
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

/// Runs our command. Returns only its exit code.
async fn run_for_exit_code(etcd: &Etcd, args: &[&str]) -> i32 {
    let (code, _stdout) = run(etcd, args).await;
    code
}

/// Runs our command, which must succeed. Returns its standard output.
pub(crate) async fn run_ok(etcd: &Etcd, args: &[&str]) -> String {
    let output = run_with_input(etcd, args, "").await;
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs etcdctl. Returns its standard output.
async fn run_etcdctl(etcd: &Etcd, args: &[&str]) -> String {
    let output = Command::new(quorate_oracle::dir().join("etcdctl"))
        .args(args)
        .env_clear()
        .env("ETCDCTL_ENDPOINTS", &etcd.address)
        .output()
        .await
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// A command that keeps running, and the lines that it prints.
struct RunningCommand {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl RunningCommand {
    fn start(etcd: &Etcd, args: &[&str]) -> RunningCommand {
        RunningCommand::start_with_stdin(etcd, args, Stdio::null())
    }

    fn start_with_stdin(etcd: &Etcd, args: &[&str], input: Stdio) -> RunningCommand {
        let mut child = client_command(etcd, args)
            .stdin(input)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        RunningCommand { child, lines }
    }

    async fn next_line(&mut self) -> String {
        self.lines
            .next_line()
            .await
            .unwrap()
            .expect("one more line")
    }

    async fn send_signal(&self, signal: &str) {
        let pid = self.child.id().unwrap().to_string();
        let sent = Command::new("kill").args([signal, &pid]).status().await;
        assert!(sent.unwrap().success());
    }

    /// Sends SIGINT, and returns the exit code.
    async fn interrupt(mut self) -> i32 {
        self.send_signal("-INT").await;
        self.child.wait().await.unwrap().code().unwrap()
    }
}

#[tokio::test]
async fn output_matches_etcdctl() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    run_ok(&etcd, &["put", "a/1", "one"]).await;
    run_ok(&etcd, &["put", "a/2", "two"]).await;
    run_ok(&etcd, &["lease", "grant", "600", "--id", "1a2b"]).await;
    run_ok(&etcd, &["put", "a/2", "zwei", "--lease", "1a2b"]).await;
    run_ok(&etcd, &["user", "add", "u:pw"]).await;
    run_ok(&etcd, &["role", "add", "r"]).await;
    run_ok(&etcd, &["user", "grant-role", "u", "r"]).await;
    for permission in [
        &["readwrite", "a/", "--prefix"][..],
        &["read", "k"],
        &["write", "m", "n", "--range"],
        &["read", "z", "--from-key"],
    ] {
        run_ok(
            &etcd,
            &[&["role", "grant-permission", "r"], permission].concat(),
        )
        .await;
    }

    // Commands that change nothing must print exactly what etcdctl prints.
    for args in [
        &["get", "a/", "--prefix"][..],
        &["get", "missing", "--prefix"],
        &["get", "a/", "--prefix", "--limit", "1"],
        &["member", "list"],
        &["endpoint", "hashkv"],
        &["lease", "list"],
        &["lease", "keep-alive", "--once", "1a2b"],
        &["user", "list"],
        &["user", "get", "u"],
        &["role", "list"],
        &["role", "get", "r"],
        &["auth", "status"],
        &["alarm", "list"],
    ] {
        for format in ["json", "simple"] {
            let args = [args, &["-w", format]].concat();
            assert_eq!(
                run_ok(&etcd, &args).await,
                run_etcdctl(&etcd, &args).await,
                "{args:?}"
            );
        }
    }

    // Commands that change something are run first by our client, and then by etcdctl.
    for args in [
        &["put", "a/1", "one", "--prev-kv", "-w", "json"][..],
        &["del", "a/1", "--prev-kv", "-w", "json"],
        &["user", "grant-role", "u", "r"],
        &["role", "revoke-permission", "r", "m", "n"],
        &["role", "revoke-permission", "r", "k"],
        &["user", "revoke-role", "u", "r"],
        &["role", "delete", "r"],
        &["user", "delete", "u"],
        &["lease", "revoke", "1a2b"],
        &["defrag"],
    ] {
        // The later output of etcdctl contains other revisions, so only the format is compared.
        let strip_digits = |text: String| text.replace(|c: char| c.is_ascii_digit(), "");
        let actual = strip_digits(run_ok(&etcd, args).await);
        // Restore whatever the command may have removed, so that etcdctl can repeat it. Some of
        // these fail because their user, role or lease still exists.
        for restore_args in [
            &["put", "a/1", "one"][..],
            &["role", "add", "r"],
            &["user", "add", "u:pw"],
            &["user", "grant-role", "u", "r"],
            &["role", "grant-permission", "r", "read", "m", "n", "--range"],
            &["role", "grant-permission", "r", "read", "k"],
            &["lease", "grant", "600", "--id", "1a2b"],
        ] {
            run(&etcd, restore_args).await;
        }
        assert_eq!(
            actual,
            strip_digits(run_etcdctl(&etcd, args).await),
            "{args:?}"
        );
    }
}

#[tokio::test]
async fn watches_print_and_run_commands() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let mut text_watch = RunningCommand::start(
        &etcd,
        &["watch", "w/", "--prefix", "--rev", "1", "--prev-kv"],
    );
    let mut json_watch = RunningCommand::start(
        &etcd,
        &["watch", "w/", "--prefix", "--rev", "1", "-w", "json"],
    );
    // The script fails on purpose: the watch must still run it for the later events.
    let script = "echo $ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE; exit 3";
    let mut exec_watch = RunningCommand::start(
        &etcd,
        &[
            "watch", "w/", "--prefix", "--rev", "1", "--", "sh", "-c", script,
        ],
    );

    // These writes have the revisions 2 to 5. The key `x` is outside the watched prefix.
    for args in [
        &["put", "w/k", "one"][..],
        &["put", "x", "-"],
        &["put", "w/k", "two"],
        &["del", "w/k"],
    ] {
        run_ok(&etcd, args).await;
    }

    // Each event is printed as its type, the previous key and value if any, and the key and value.
    for line in [
        "PUT", "w/k", "one", "PUT", "w/k", "one", "w/k", "two", "DELETE", "w/k", "two", "w/k", "",
    ] {
        assert_eq!(text_watch.next_line().await, line);
    }
    for line in [
        r#"2 "PUT" "w/k" "one""#,
        r#"4 "PUT" "w/k" "two""#,
        r#"5 "DELETE" "w/k" """#,
    ] {
        assert_eq!(exec_watch.next_line().await, line);
    }
    let first = json_watch.next_line().await;
    assert!(
        first.starts_with(r#"{"Header":{"cluster_id":"#)
            && first.contains(r#""Events":[{"kv":{"key":"dy9r","create_revision":2,"#)
            && first.ends_with(r#""CompactRevision":0,"Canceled":false,"Created":false}"#),
        "{first}"
    );

    // An invalid line and an empty line must not end an interactive session.
    let mut interactive_watch =
        RunningCommand::start_with_stdin(&etcd, &["watch", "-i"], Stdio::piped());
    let mut stdin = interactive_watch.child.stdin.take().unwrap();
    stdin
        .write_all(b"watch x --rev 1\nnonsense\n\n")
        .await
        .unwrap();
    for line in ["PUT", "x", "-"] {
        assert_eq!(interactive_watch.next_line().await, line);
    }

    stdin.write_all(b"watch w/k --rev 5\n").await.unwrap();
    assert_eq!(interactive_watch.next_line().await, "DELETE");
    // One line for each of the two watches.
    stdin.write_all(b"progress\n").await.unwrap();
    for _ in 0..2 {
        while interactive_watch.next_line().await != "progress notify: 5" {}
    }
    drop(stdin);

    // A watch that starts at a compacted revision fails.
    run_ok(&etcd, &["compact", "4"]).await;
    let output = run_with_input(&etcd, &["watch", "w/k", "--rev", "2"], "").await;
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(EXIT_ERROR));
    assert!(
        stderr.contains("required revision has been compacted (revision 4 "),
        "{stderr}"
    );
}

#[tokio::test]
async fn locks_and_elections_end_with_their_holder() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    // When the holder of a lock is interrupted, the waiter runs its command, passes on the exit
    // code, and releases the lock too.
    let mut holder = RunningCommand::start(&etcd, &["lock", "l"]);
    assert!(holder.next_line().await.starts_with("l/"));
    let script = "echo $ETCD_LOCK_KEY $ETCD_LOCK_REV; exit 5";
    let mut waiter =
        RunningCommand::start(&etcd, &["lock", "l", "--ttl", "20", "sh", "-c", script]);
    assert_eq!(holder.interrupt().await, 0);
    assert!(waiter.next_line().await.starts_with("l/"));
    assert_eq!(waiter.child.wait().await.unwrap().code(), Some(5));
    assert_eq!(
        run(&etcd, &["get", "l/", "--prefix", "--keys-only"]).await,
        (0, String::new())
    );

    // A command that is asked to stop can clean up first.
    let script = "trap 'exit 6' TERM; echo running; sleep 5 & wait";
    let mut terminated = RunningCommand::start(&etcd, &["lock", "l", "sh", "-c", script]);
    assert_eq!(terminated.next_line().await, "running");
    terminated.send_signal("-TERM").await;
    assert_eq!(terminated.child.wait().await.unwrap().code(), Some(6));

    // When the leader of an election is interrupted, the next candidate takes over.
    let mut leader = RunningCommand::start(&etcd, &["elect", "e", "one"]);
    assert!(leader.next_line().await.starts_with("e/"));
    assert_eq!(leader.next_line().await, "one");
    let mut observer = RunningCommand::start(&etcd, &["elect", "-l", "e"]);
    // Each leader is printed as two lines: its key, which is skipped here, and its value.
    observer.next_line().await;
    assert_eq!(observer.next_line().await, "one");

    let mut successor = RunningCommand::start(&etcd, &["elect", "e", "two"]);
    assert_eq!(leader.interrupt().await, 0);
    successor.next_line().await;
    assert_eq!(successor.next_line().await, "two");
    observer.next_line().await;
    assert_eq!(observer.next_line().await, "two");
}

#[tokio::test]
async fn lease_and_user_commands_return_the_expected_exit_codes() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    // No lease or member has the ID 77.
    for args in [
        &["lease", "timetolive", "77"][..],
        &["lease", "keep-alive", "77"],
        &["lease", "keep-alive", "--once", "77"],
    ] {
        assert_eq!(
            run_for_exit_code(&etcd, args).await,
            EXIT_NOT_FOUND,
            "{args:?}"
        );
    }
    assert_eq!(
        run_for_exit_code(&etcd, &["lease", "revoke", "77"]).await,
        EXIT_ERROR
    );
    assert_eq!(
        run_for_exit_code(&etcd, &["lease", "grant", "0"]).await,
        EXIT_USAGE
    );
    assert_eq!(
        run_for_exit_code(&etcd, &["move-leader", "77"]).await,
        EXIT_ERROR
    );
    assert_eq!(run_for_exit_code(&etcd, &["watch"]).await, EXIT_USAGE);
    assert_eq!(run_for_exit_code(&etcd, &[]).await, EXIT_USAGE);

    // Create root, change its password through standard input, and enable authentication.
    run_ok(&etcd, &["user", "add", "root:secret"]).await;
    run_ok(&etcd, &["role", "add", "root"]).await;
    run_ok(&etcd, &["user", "grant-role", "root", "root"]).await;
    let changed = run_with_input(
        &etcd,
        &["user", "passwd", "root", "--interactive=false"],
        "new\n",
    )
    .await;
    assert!(changed.status.success(), "{changed:?}");
    run_ok(&etcd, &["auth", "enable"]).await;

    // The key does not exist, so `EXIT_NOT_FOUND` shows that the login succeeded. Without a user or
    // with the previous password, the command fails.
    assert_eq!(run_for_exit_code(&etcd, &["get", "k"]).await, EXIT_ERROR);
    assert_eq!(
        run_for_exit_code(&etcd, &["get", "k", "--user", "root:secret"]).await,
        EXIT_ERROR
    );
    assert_eq!(
        run_for_exit_code(&etcd, &["get", "k", "--user", "root:new"]).await,
        EXIT_NOT_FOUND
    );
    assert_eq!(
        run_for_exit_code(&etcd, &["get", "k", "--user", "root", "--password", "new"]).await,
        EXIT_NOT_FOUND
    );
    // There is no terminal to prompt for the password.
    assert_eq!(
        run_for_exit_code(&etcd, &["get", "k", "--user", "root"]).await,
        EXIT_USAGE
    );

    // `bench` must log in too.
    let bench = [
        "bench", "put", "--total", "10", "--conns", "1", "--user", "root:new",
    ];
    run_ok(&etcd, &bench).await;
    run_ok(&etcd, &["auth", "disable", "--user", "root:new"]).await;
}

#[tokio::test]
async fn interrupted_bench_prints_partial_results() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let bench_args = [
        "bench",
        "put",
        "--duration",
        "1h",
        "--clients",
        "2",
        "--conns",
        "1",
        "-w",
        "simple",
    ];
    let mut bench = RunningCommand::start(&etcd, &bench_args);
    // Wait for the benchmark's first write, so that it has something to report.
    let mut watch = RunningCommand::start(
        &etcd,
        &["watch", "quorate-bench/", "--prefix", "--rev", "1"],
    );
    watch.next_line().await;

    bench.send_signal("-INT").await;
    let heading = bench.next_line().await;
    assert!(
        heading.starts_with("put: 2 clients, 1 connections"),
        "{heading}"
    );
    let row = bench.next_line().await;
    assert!(
        row.starts_with("put: ") && !row.starts_with("put: 0 ops"),
        "{row}"
    );
    assert_eq!(bench.child.wait().await.unwrap().code(), Some(0));
}

#[tokio::test]
async fn repl_runs_script_lines_in_order() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let script = "put 'two words' \"and\\\"more\"\n\nget 'two words'\nget missing\nput k v -w json\nfrobnicate\nget k --print-value-only\nexit\nput never x\n";
    let output = run_with_input(&etcd, &["repl"], script).await;

    let stdout = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!(&lines[..3], ["OK", "two words", "and\"more"], "{stdout}");
    assert!(lines[3].starts_with(r#"{"header":"#), "{stdout}");
    assert_eq!(&lines[4..], ["v"]);

    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        stderr.contains("\"missing\" not found") && stderr.contains("frobnicate"),
        "{stderr}"
    );
    assert_eq!(
        output.status.code(),
        Some(EXIT_USAGE),
        "the exit code of the last command that failed"
    );
    assert_eq!(
        run_for_exit_code(&etcd, &["get", "never"]).await,
        EXIT_NOT_FOUND
    );
}

#[tokio::test]
async fn check_perf_prints_its_result_and_deletes_its_keys() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let (code, out) = run(
        &etcd,
        &["check", "perf", "--duration", "1s", "--auto-compact"],
    )
    .await;
    // The check itself can fail on a busy machine.
    assert!(
        out.contains("throughput ")
            && out.ends_with(if code == 0 { "\nPASS\n" } else { "\nFAIL\n" }),
        "{out}"
    );

    let count_keys = ["get", "/etcdctl-check-perf/", "--prefix", "--count-only"];
    assert_eq!(run(&etcd, &count_keys).await, (0, "0\n".to_owned()));

    // The check refuses a prefix that already has keys, because it would delete them.
    run_ok(&etcd, &["put", "/etcdctl-check-perf/x", "mine"]).await;
    assert_eq!(
        run_for_exit_code(&etcd, &["check", "perf"]).await,
        EXIT_USAGE
    );
}
