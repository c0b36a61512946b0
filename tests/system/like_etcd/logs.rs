//! The format, destinations and rate limit of a server's log.

use std::{fs, path::Path};

use quorate_harness::{DEADLINE, Process, eventually, quorate_path, reserve_ports};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// Starts a node that serves clients over TLS on this port, and members on the next. The unknown
/// variable `ETCD_ON_K8S` makes it log a warning at startup.
fn start_node(dir: &Path, port: u16, flags: &str) -> Process {
    let script = format!(
        "ETCD_ON_K8S=yes exec {quorate} node --data-dir data --auto-tls --listen-client-urls https://127.0.0.1:{port} \
         --listen-peer-urls http://127.0.0.1:{} {flags}",
        port + 1,
        quorate = quorate_path()
    );
    Process::shell("node", dir, &script)
}

/// Speaks HTTP to a port that expects TLS, until it closes the connection.
async fn fail_a_handshake(port: u16) {
    let mut stream = eventually("the port", || async {
        TcpStream::connect(("127.0.0.1", port))
            .await
            .map_err(|error| error.to_string())
    })
    .await;

    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    // The server may reset the connection.
    let _ = stream.read_to_end(&mut Vec::new()).await;
}

/// Parses a log with one JSON object per line, and asserts that each has etcd's fields.
fn parse_json_log(log: &str) -> Vec<Value> {
    let timestamp_pattern = regex::Regex::new(r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z$").unwrap();
    let caller_pattern = regex::Regex::new(r"^\w+/\w+\.rs:\d+$").unwrap();

    let mut entries = Vec::new();
    for line in log.lines() {
        let object: Value = serde_json::from_str(line).expect(line);
        let text = |field| object[field].as_str().expect(line);
        assert!(
            ["info", "warn", "error"].contains(&text("level")) && !text("msg").is_empty(),
            "{line}"
        );
        assert!(
            timestamp_pattern.is_match(text("ts")) && caller_pattern.is_match(text("caller")),
            "{line}"
        );
        entries.push(object);
    }
    entries
}

#[tokio::test]
async fn json_lines_go_to_all_outputs() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(2);
    let flags = "--log-format json --log-outputs stdout,etcd.log --discovery-password secret";
    let mut node = start_node(dir.path(), port, flags);
    fail_a_handshake(port).await;
    assert!(node.terminate(DEADLINE).await.success());

    let sorted_lines = |log: &str| {
        let mut lines: Vec<String> = log.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    let log = node.log();
    assert_eq!(
        sorted_lines(&log),
        sorted_lines(&fs::read_to_string(dir.path().join("etcd.log")).unwrap())
    );
    assert!(
        log.contains("ETCD_ON_K8S") && log.contains("--discovery-password has no effect"),
        "{log}"
    );
    assert!(!log.contains("secret"), "{log}");

    let lines = parse_json_log(&log);
    let handshake_warning = lines
        .iter()
        .find(|line| line["msg"] == "TLS handshake failed")
        .expect(&log);
    assert_eq!(handshake_warning["level"], "warn");
    assert!(
        handshake_warning["client"]
            .as_str()
            .unwrap()
            .starts_with("127.0.0.1:")
    );
}

#[tokio::test]
async fn an_unusable_output_and_the_reason_for_an_exit_are_logged() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(2);
    let mut node = start_node(
        dir.path(),
        port,
        // The node refuses etcd's `--force-new-cluster`, which makes it exit.
        "--logger zap --log-outputs missing/etcd.log --force-new-cluster",
    );
    assert_eq!(node.wait_for_exit(DEADLINE).await.code(), Some(2));

    let lines = parse_json_log(&node.log());
    let first = &lines[0];
    let last = lines.last().unwrap();
    assert!(
        first["msg"]
            .as_str()
            .unwrap()
            .starts_with("--log-outputs missing/etcd.log"),
        "{first}"
    );
    assert!(
        last["level"] == "error"
            && last["msg"]
                .as_str()
                .unwrap()
                .contains("--force-new-cluster"),
        "{last}"
    );
}

#[tokio::test]
async fn repeated_handshake_failures_are_rate_limited_in_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(2);
    let started = std::time::Instant::now();
    let mut node = start_node(dir.path(), port, "");

    for _ in 0..100 {
        fail_a_handshake(port).await;
    }
    assert!(node.terminate(DEADLINE).await.success());

    let log = node.log();
    assert!(
        log.contains("it is suppressed for the rest of this minute"),
        "{log}"
    );
    // Another thread may write a line after the notice about suppression, so the test checks only
    // the number of lines. The limit applies again in each minute that the test takes.
    let line_count = log.matches("TLS handshake failed").count() as u64;
    let minutes = 1 + started.elapsed().as_secs() / 60;
    let limit_per_minute = 20;
    let expected_lines = limit_per_minute..=limit_per_minute * minutes;
    assert!(expected_lines.contains(&line_count), "{log}");
}
