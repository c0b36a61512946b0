//! Tests the exit code of each outcome of a command, and its `error:` and `hint:` lines.
//!
//! The codes are: 0 done, 1 rejected or other, 2 usage, 3 not found, 4 compare failed, 5 no quorum,
//! 6 timeout, 7 outcome unknown.

use std::process::Output;

use futures::future::join_all;
use tonic::Code;

use crate::process::{kv_client_command, run_to_completion};
use crate::support::{
    ScriptStep, ScriptedServer, refusing_endpoint, start_http_server, start_web_server,
};

/// Runs the command against an endpoint, with this standard input. The timeouts only end a test
/// that hangs.
async fn run(endpoint: &str, args: &[&str], input: &str) -> Output {
    let mut command = kv_client_command(endpoint, args);
    command
        .env("ETCDCTL_DIAL_TIMEOUT", "30s")
        .env("ETCDCTL_COMMAND_TIMEOUT", "60s");
    run_to_completion(&mut command, input).await
}

/// Runs the command with this standard input and returns its exit code. Also checks that standard
/// error has an `error:` line and a `hint:` line if the command failed, and is empty otherwise.
async fn exit_code(endpoint: &str, args: &[&str], input: &str) -> i32 {
    let output = run(endpoint, args, input).await;
    let code = output.status.code().unwrap();
    let mut stderr = String::from_utf8(output.stderr).unwrap();
    // `bench` warns if the build is not optimized, whatever its outcome.
    if let (["bench", ..], Some(warning)) = (args, kv_cli::BUILD_WARNING) {
        stderr = stderr.replacen(&format!("warning: {warning}\n"), "", 1);
    }

    match code {
        // A failed compare (4) is a regular result of a transaction, so it prints no error.
        0 | 4 => assert_eq!(stderr, "", "{args:?}"),
        // Errors in the arguments themselves are printed by clap, without a hint.
        2 if !stderr.contains("hint: ") => {
            assert!(stderr.starts_with("error: "), "{args:?}: {stderr}")
        }
        _ => {
            let lines: Vec<&str> = stderr.lines().collect();
            assert_eq!(lines.len(), 2, "{args:?}: {stderr}");
            assert!(
                lines[0].starts_with("error: ") && lines[1].starts_with("hint: "),
                "{args:?}: {stderr}"
            );
        }
    }
    code
}

#[tokio::test]
async fn success_rejection_missing_key_and_failed_compare_have_distinct_codes() {
    let server = ScriptedServer::start([]).await;
    let endpoint = server.endpoint();

    assert_eq!(exit_code(&endpoint, &["put", "k", "v"], "").await, 0);
    assert_eq!(
        exit_code(&endpoint, &["put", "k"], "from standard input").await,
        0
    );
    assert_eq!(exit_code(&endpoint, &["del", "k"], "").await, 0);
    assert_eq!(exit_code(&endpoint, &["compact", "2"], "").await, 0);

    // The scripted server sends empty responses: no key, and a transaction that did not succeed.
    assert_eq!(exit_code(&endpoint, &["get", "k"], "").await, 3);
    assert_eq!(exit_code(&endpoint, &["get", "k", "--prefix"], "").await, 0);
    assert_eq!(
        exit_code(&endpoint, &["txn"], "mod(k) = 1\n\nput k v\n").await,
        4
    );
    assert_eq!(server.request_count(), 7);

    // The scripted server has no Cluster service.
    assert_eq!(exit_code(&endpoint, &["member", "list"], "").await, 1);

    let server = ScriptedServer::start([ScriptStep::Fail(
        Code::OutOfRange,
        "etcdserver: mvcc: required revision has been compacted",
    )])
    .await;
    assert_eq!(
        exit_code(&server.endpoint(), &["get", "k", "--rev", "2"], "").await,
        1
    );
}

/// Hints about the flags of `get` must not appear for other commands.
#[tokio::test]
async fn a_hint_is_for_the_command_that_failed() {
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    let server = ScriptedServer::start([ScriptStep::Fail(Code::OutOfRange, compacted); 2]).await;

    for (args, mentions_rev_flag) in [
        (&["get", "k", "--rev", "2"][..], true),
        (&["compact", "2"], false),
    ] {
        let output = run(&server.endpoint(), args, "").await;
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(
            stderr.contains(
                "
hint: the history up to that revision"
            ),
            "{args:?}: {stderr}"
        );
        assert_eq!(
            stderr.contains("--rev"),
            mentions_rev_flag,
            "{args:?}: {stderr}"
        );
    }
}

#[tokio::test]
async fn usage_errors_exit_with_2_and_send_nothing() {
    let server = ScriptedServer::start([]).await;
    let endpoint = server.endpoint();

    for args in [
        &["get"][..],
        &["frobnicate"],
        &["get", "k", "--frobnicate"],
        &["get", "k", "--prefix", "--from-key"],
        &["get", "k", "--limit", "x"],
        &["get", "k", "-w", "yaml"],
        &["get", "k", "-w", "json", "--print-value-only"],
        &["get", "k", "--command-timeout", "soon"],
        &["get", "k", "--endpoints", "localhost"],
        &["get", "k", "--endpoints", "ftp://localhost:1"],
        &["put", "k", "v", "--lease", "xyz"],
        &["put", "k", "v", "--ignore-value"],
        &["compact", "0"],
        &["compact", "-1"],
        &["get", "k", "--rev", "-1"],
        &["get", "k", "--limit=-1"],
        &["bench", "put", "--key-size", "3"],
    ] {
        assert_eq!(exit_code(&endpoint, args, "").await, 2, "{args:?}");
    }

    assert_eq!(exit_code(&endpoint, &["txn"], "nonsense\n").await, 2);
    assert_eq!(server.request_count(), 0, "nothing was sent");
}

/// Empty variables are ignored, as in etcdctl. Scripts and Compose files pass on variables that may
/// not be set.
#[tokio::test]
async fn empty_variables_are_ignored() {
    let server = ScriptedServer::start([]).await;
    let mut command = kv_client_command("", &["put", "k", "v", "--endpoints", &server.endpoint()]);
    for name in [
        "DIAL_TIMEOUT",
        "COMMAND_TIMEOUT",
        "USER",
        "PASSWORD",
        "WRITE_OUT",
        "CACERT",
        "CERT",
        "KEY",
        "INSECURE_SKIP_TLS_VERIFY",
    ] {
        command.env(format!("ETCDCTL_{name}"), "");
    }

    let output = run_to_completion(&mut command, "").await;
    assert_eq!(String::from_utf8(output.stderr).unwrap(), "");
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(server.request_count(), 1);
}

#[tokio::test]
async fn an_unreachable_store_has_no_quorum() {
    let (_socket, unreachable_endpoint) = refusing_endpoint();
    let commands = [
        &["get", "k"][..],
        &["put", "k", "v"],
        &["status"],
        &["member", "list"],
        &["bench", "put"],
    ];

    let checks = commands.map(async |args| {
        let args = [args, &["--dial-timeout=500ms"]].concat();
        assert_eq!(
            exit_code(&unreachable_endpoint, &args, "").await,
            5,
            "{args:?}"
        );
    });
    join_all(checks).await;
}

#[tokio::test]
async fn no_quorum_timeout_and_unknown_outcome_have_distinct_codes() {
    const NO_NODE: &str = "no storage node could take the request: it was not executed";
    const GET: &[&str] = &["get", "k"];
    const PUT: &[&str] = &["put", "k", "v"];
    let no_leader = ScriptStep::Fail(Code::Unavailable, "etcdserver: no leader");
    let no_node = ScriptStep::Fail(Code::Unavailable, NO_NODE);
    let cases = [
        (no_leader, GET, "", 5),
        (no_leader, PUT, "", 5),
        (no_node, GET, "", 5),
        (no_node, PUT, "", 5),
        (ScriptStep::Hang, GET, "", 6),
        (ScriptStep::Hang, PUT, "", 7),
        (ScriptStep::Hang, &["txn"], "\nput k v\n", 7),
    ];

    // Each command waits for its whole timeout, so they run at the same time.
    let checks = cases.map(async |(step, args, input, expected)| {
        let server = ScriptedServer::start([step; 100]).await;
        let args = [args, &["--command-timeout=3s"]].concat();
        let code = exit_code(&server.endpoint(), &args, input).await;
        assert_eq!(code, expected, "{step:?} {args:?}");
    });
    join_all(checks).await;
}

#[tokio::test]
async fn status_prefers_an_endpoint_with_a_leader() {
    let isolated = start_http_server(200, "application/json", r#"{"term":5}"#).await;
    assert_eq!(exit_code(&isolated, &["status"], "").await, 5);

    let with_leader =
        start_http_server(200, "application/json", r#"{"term":6,"leader":"2"}"#).await;
    assert_eq!(
        exit_code(&format!("{isolated},{with_leader}"), &["status"], "").await,
        0
    );
}

#[tokio::test]
async fn negative_numbers_are_rejected_with_a_clear_error() {
    for args in [
        &["get", "k", "--rev", "-1"][..],
        &["get", "k", "--limit", "-1"],
        &["compact", "-1"],
    ] {
        let output = run("127.0.0.1:1", args, "").await;
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(
            stderr.contains("must not be negative"),
            "{args:?}: {stderr}"
        );
    }
}

#[tokio::test]
async fn web_server_endpoint_is_reported_as_the_wrong_port() {
    // A 404 proves that a put was not executed. After a 200, its outcome is unknown.
    for (http_status, put_code) in [(404, 1), (200, 7)] {
        let address = start_web_server(http_status).await;
        for (args, code) in [
            (&["get", "k"][..], 1),
            (&["put", "k", "v"], put_code),
            (&["status"], 1),
        ] {
            let output = run(&address, args, "").await;
            assert_eq!(output.status.code(), Some(code), "{args:?} {http_status}");
            let printed = [output.stdout, output.stderr].concat();
            let printed = String::from_utf8(printed).unwrap();
            let expected = format!("not a store's client port (HTTP status {http_status})");
            let collapse_spaces =
                |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(
                collapse_spaces(&printed).contains(&expected),
                "{args:?}: {printed}"
            );
        }
    }

    // If another endpoint is a store, it is used.
    let store = ScriptedServer::start([]).await;
    let web_endpoint = start_web_server(404).await;
    let both = format!("{web_endpoint},{}", store.endpoint());
    assert_eq!(exit_code(&both, &["put", "k", "v"], "").await, 0);
    assert_eq!(store.request_count(), 1);
}

#[tokio::test]
async fn global_flags_work_before_or_after_the_command() {
    let server = ScriptedServer::start([]).await;
    let endpoint = server.endpoint();
    let endpoints = ["--endpoints", endpoint.as_str()];

    for args in [
        [&endpoints[..], &["-w", "json", "put", "k", "v"]].concat(),
        [&["put"], &endpoints[..], &["k", "v", "--write-out=json"]].concat(),
    ] {
        let output = run("127.0.0.1:1", &args, "").await;
        assert_eq!(
            String::from_utf8(output.stdout).unwrap(),
            "{}\n",
            "{args:?}"
        );
    }
}

#[tokio::test]
async fn bench_counts_failed_requests() {
    let server = ScriptedServer::start(
        [ScriptStep::Fail(Code::ResourceExhausted, "etcdserver: too many requests"); 3],
    )
    .await;
    let args = [
        "bench",
        "put",
        "--total",
        "50",
        "--clients",
        "4",
        "--conns",
        "2",
        "-w",
        "json",
    ];

    let output = run(&server.endpoint(), &args, "").await;
    assert!(output.status.success());
    assert_eq!(server.request_count(), 50);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["rows"][0]["ops"], 47);
    assert_eq!(report["errors"]["etcdserver: too many requests"], 3);
}

#[tokio::test]
async fn a_bench_stops_filling_a_store_that_is_full() {
    const FULL: &str = "etcdserver: mvcc: database space exceeded";
    let server =
        ScriptedServer::start([ScriptStep::Fail(Code::ResourceExhausted, FULL); 300]).await;
    let args = ["bench", "put", "--fill", "--key-count", "100000"];

    let output = run(&server.endpoint(), &args, "").await;
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        stderr.contains(&format!("cannot write all 100000 keys: {FULL}")),
        "{stderr}"
    );
    assert!(
        server.request_count() < 300,
        "{} calls",
        server.request_count()
    );
}

#[tokio::test]
async fn the_help_names_every_exit_code() {
    let output = run("127.0.0.1:1", &["help", "options"], "").await;
    let help = String::from_utf8(output.stdout).unwrap();
    for code in 0..=7 {
        assert!(help.contains(&format!("\n  {code}  ")), "{code}: {help}");
    }
}

#[tokio::test]
async fn a_refused_time_lists_the_accepted_forms() {
    let server = ScriptedServer::start([]).await;
    for time in ["14:30:00 h", "14:30 01/02/2025", "Sat 01/02/2025 14:30:00"] {
        let rejected = run(&server.endpoint(), &["get", "k", "--rev", time], "").await;
        assert_eq!(rejected.status.code(), Some(2), "{time}");
        let error = String::from_utf8(rejected.stderr).unwrap();
        assert!(error.contains("Accepted forms of a time:"), "{error}");
    }
    assert_eq!(server.request_count(), 0);
}

#[tokio::test]
async fn a_transaction_with_an_unconfirmed_range_is_not_sent() {
    let server = ScriptedServer::start([]).await;
    let endpoint = server.endpoint();
    let confirmed = "\ndel c d --range\ndel e\ndel f --prefix\n";

    for rest in ["del a b\n", "\ndel g h --prev-kv\n"] {
        let script = format!("{confirmed}{rest}");
        assert_eq!(exit_code(&endpoint, &["txn"], &script).await, 2, "{rest}");
    }
    assert_eq!(server.request_count(), 0);

    // This server answers every transaction with a false comparison.
    assert_eq!(exit_code(&endpoint, &["txn"], confirmed).await, 4);
    assert_eq!(server.request_count(), 1);
}

#[tokio::test]
async fn settings_that_would_be_ignored_are_refused() {
    let server = ScriptedServer::start([]).await;
    let url = format!("http://{}", server.endpoint().trim_start_matches("http://"));
    let no_endpoint = "";

    for (endpoint, variable, expected) in [
        (no_endpoint, "ETCDCTL_ENDPOINT", "to ETCDCTL_ENDPOINTS"),
        (no_endpoint, "QUORATE_ENDPOINTS", "to ETCDCTL_ENDPOINTS"),
        (&url, "ETCDCTL_CA_FILE", "to ETCDCTL_CACERT"),
        (&url, "ETCDCTL_USERNAME", "to ETCDCTL_USER"),
        (&url, "ETCDCTL_CACERT", "--insecure-transport"),
        (&url, "ETCDCTL_DISCOVERY_SRV", "--discovery-srv replaces it"),
    ] {
        let mut command = kv_client_command(endpoint, &["get", "k"]);
        let output = run_to_completion(command.env(variable, "x.invalid"), "").await;
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{variable}: {stderr}");
        assert!(stderr.contains(expected), "{variable}: {stderr}");
    }
    assert_eq!(server.request_count(), 0);

    // The intended setting has a value, or the command does not need it.
    for (endpoint, args) in [(&*url, &["put", "k", "v"][..]), (no_endpoint, &["version"])] {
        let mut command = kv_client_command(endpoint, args);
        command.envs(["ETCDCTL_ENDPOINT", "QUORATE_ENDPOINTS"].map(|name| (name, "x")));
        let output = run_to_completion(&mut command, "").await;
        assert!(output.status.success(), "{output:?}");
    }
}
