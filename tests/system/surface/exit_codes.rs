//! Runs the real binary in each case below, and compares its exit codes with the snapshot.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use bytes::Bytes;
use http::Response;
use quorate_harness::surface::{Entries, assert_snapshot};
use quorate_harness::{DEADLINE, quorate_path};
use tokio::net::{TcpListener, TcpStream};

use super::program::Invocation;
use super::servers::{ARCHIVE_FLAG, Node, free_address};

/// The name and command line of each case. The cases run in this order against one node.
///
/// `{node}`, `{archive}` and `{standby}` locate that node, its archive and its standby. `{nobody}`
/// is an address that refuses connections, and `{late}` is a server whose requests time out.
/// "Cannot ask" means that a command needs a confirmation, but has no terminal.
const CASES: &[(&str, &str)] = &[
    ("put: done", "put a 1"),
    ("get: found", "get a"),
    ("get: empty range", "get missing --prefix"),
    ("get: rejected", "get a --rev 1000"),
    ("get: unknown flag", "get a --unknown"),
    ("get: no such key", "get missing"),
    (
        "get: no endpoint reachable",
        "get a --endpoints {nobody} --dial-timeout 10ms",
    ),
    (
        "status: no endpoint reachable",
        "status --endpoints {nobody} --dial-timeout 10ms",
    ),
    ("defrag: timeout", "defrag --endpoints {late}"),
    ("put: outcome unknown", "put a 1 --endpoints {late}"),
    ("lease timetolive: no such lease", "lease timetolive 7"),
    (
        "lease keep-alive: no such lease",
        "lease keep-alive 7 --once",
    ),
    ("lease revoke: no such lease", "lease revoke 7"),
    (
        "lock: its command exits with 42",
        "lock name -- sh -c 'exit 42'",
    ),
    (
        "announce: its command exits with 42",
        "announce name --address {nobody} -- sh -c 'exit 42'",
    ),
    (
        "announce: its command is killed",
        "announce name --address {nobody} -- sh -c 'kill -KILL $$'",
    ),
    (
        "announce: no such command",
        "announce name --address {nobody} -- ./missing",
    ),
    (
        "announce: invalid path",
        "announce name --address {nobody} --path relative -- true",
    ),
    ("history: found", "history a"),
    ("history: no such key", "history missing"),
    ("undo: cannot ask", "undo 2"),
    ("undo: done", "undo 2 --yes"),
    ("revert: done", "revert a --to 2 --yes"),
    ("undo: changed since", "undo 2 --yes"),
    ("revert: future revision", "revert a --to 1000 --yes"),
    ("export: done", "export a"),
    ("import: done", "import keys.json --yes"),
    ("import: no such file", "import missing.json --yes"),
    ("archive list: done", "archive list {archive}"),
    (
        "archive list: no archive there",
        "archive list {archive}-missing",
    ),
    ("archive list: invalid URL", "archive list invalid"),
    (
        "archive verify: can be restored",
        "archive verify {archive}",
    ),
    (
        "archive verify: no archive there",
        "archive verify {archive}-missing",
    ),
    (
        "snapshot restore: from an archive",
        "snapshot restore {archive} --data-dir restored",
    ),
    (
        "snapshot restore: not in the archive",
        "snapshot restore {archive} --data-dir future --to 1000",
    ),
    ("put: on a standby", "put a 1 --endpoints {standby}"),
    ("standby promote: not a standby", "standby promote"),
    (
        "standby promote: cannot ask",
        "standby promote --force --endpoints {standby}",
    ),
    ("salvage: the node runs", "salvage data --to running.db"),
    ("salvage: no file given", "salvage data"),
    ("services: done", "services"),
    (
        "services: no endpoint reachable",
        "services --endpoints {nobody} --dial-timeout 10ms",
    ),
    (
        "health: healthy",
        "health http://{node}/version --timeout 60",
    ),
    ("health: not reachable", "health http://{nobody}/readyz"),
    ("node: unknown flag", "node --unknown"),
    (
        "node: flags contradict each other",
        "node --heartbeat-interval 500 --election-timeout 100 --listen-client-urls http://{node} --listen-peer-urls http://{nobody}",
    ),
    (
        "node: port in use",
        "node --data-dir other --listen-client-urls http://{node} --listen-peer-urls http://{nobody}",
    ),
    ("balancer: unknown flag", "balancer --unknown"),
    ("web: unknown flag", "web --unknown"),
    ("web: port in use", "web --listen {node} --endpoints {node}"),
    // `--again DIR` checks the recorded run in a directory from `write_chaos_run`.
    ("chaos: all checks succeed", "chaos --again passed"),
    ("chaos: a guarantee is broken", "chaos --again broken"),
    ("chaos: the run proves too little", "chaos --again empty"),
    ("unknown command", "unknown"),
    ("help", "--help"),
];
/// Cases of `txn`, each with its input.
const TXN_CASES: [(&str, &str); 3] = [
    ("txn: compares true", "version(a) > 0\n"),
    ("txn: invalid text", "invalid\n"),
    ("txn: a compare false", "version(a) = 0\n"),
];
/// Cases in which a link named `etcdctl` has other codes, each with a command line and its input.
const ETCDCTL_CASES: [(&str, &str, &str); 3] = [
    ("etcdctl get: no such key", "get missing", ""),
    (
        "etcdctl lease timetolive: no such lease",
        "lease timetolive 7",
        "",
    ),
    ("etcdctl txn: a compare false", "txn", "version(a) = 0\n"),
];

/// Writes the folder of a chaos run in which consecutive puts returned these revisions.
fn write_chaos_run(dir: &Path, revisions: &[u64]) {
    let mut history = String::new();
    for (index, revision) in revisions.iter().enumerate() {
        let put = serde_json::json!({
            "client": 1, "endpoint": "n1", "start_ns": 2 * index, "end_ns": 2 * index + 1,
            "request": {"put": {"key": "r/1", "value": index.to_string()}},
            "outcome": {"ok": {"revision": revision, "reply": "put"}},
        });
        history += &format!("{put}\n");
    }

    // `strangers` allows revisions that were written by clients outside the history.
    let settings = r#"{"operations_min": 1, "faults": [], "strangers": true}"#;
    fs::create_dir(dir).unwrap();
    fs::write(dir.join("history.jsonl"), history).unwrap();
    fs::write(dir.join("settings.json"), settings).unwrap();
}

/// Starts a server that answers every request with `DEADLINE_EXCEEDED`, and returns its address.
/// A server that never answers would need a short timeout in the client, which an overloaded
/// machine can reach before the request is sent.
async fn start_timeout_server() -> String {
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond_with_timeouts(stream));
        }
    });
    address
}

async fn respond_with_timeouts(stream: TcpStream) -> Result<(), h2::Error> {
    let mut connection = h2::server::Builder::new()
        .handshake::<_, Bytes>(stream)
        .await?;

    // Dropping a request would reset its stream.
    let mut open_requests = Vec::new();
    while let Some((request, mut respond)) = connection.accept().await.transpose()? {
        let response = Response::builder().header("content-type", "application/grpc");
        let deadline_exceeded = response.header("grpc-status", "4");
        let end_of_stream = true;
        respond.send_response(deadline_exceeded.body(()).unwrap(), end_of_stream)?;
        open_requests.push(request);
    }
    Ok(())
}

/// Runs a command, and returns `CASE -> CODE`. The code is -1 if a signal has ended it.
async fn exit_code_entry(case: &str, invocation: Invocation) -> String {
    let output = invocation.output().await;
    // Shown if the test fails.
    eprintln!(
        "{case}: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    format!("{case} -> {}", output.status.code().unwrap_or(-1))
}

#[tokio::test]
async fn exit_codes_match_the_snapshot() {
    let mut node = Node::start(ARCHIVE_FLAG).await;
    let closed_address = free_address();
    let timeout_address = start_timeout_server().await;
    write_chaos_run(&node.dir().join("passed"), &[2, 3]);
    // Revisions that go backwards violate a guarantee.
    write_chaos_run(&node.dir().join("broken"), &[3, 2]);
    write_chaos_run(&node.dir().join("empty"), &[]);
    fs::write(
        node.dir().join("keys.json"),
        r#"{"keys": [{"key": "b", "value": "1"}]}"#,
    )
    .unwrap();
    let standby = node.start_standby().await;
    let archive = node.wait_for_archive().await;

    let mut entries = Entries::new();
    for (case, line) in CASES {
        let line = line.replace("{node}", &node.server.address);
        let line = line
            .replace("{nobody}", &closed_address)
            .replace("{late}", &timeout_address);
        let line = line
            .replace("{archive}", &archive)
            .replace("{standby}", &standby.server.address);
        entries.insert(exit_code_entry(case, node.command(&line)).await);
    }
    for (case, input) in TXN_CASES {
        entries.insert(exit_code_entry(case, node.command("txn").input(input)).await);
    }

    let link = node.dir().join("etcdctl");
    symlink(quorate_path(), &link).unwrap();
    for (case, line, input) in ETCDCTL_CASES {
        entries.insert(
            exit_code_entry(case, node.command_with_program(&link, line).input(input)).await,
        );
    }

    // The promotion fences the primary, which then rejects writes.
    entries
        .insert(exit_code_entry("standby promote: done", standby.command("standby promote")).await);
    entries.insert(exit_code_entry("put: on a fenced primary", node.command("put a 1")).await);

    let status = node.server.process.terminate(DEADLINE).await;
    entries.insert(format!("node: SIGTERM -> {}", status.code().unwrap_or(-1)));

    // Salvage recovers everything from the stopped node, but only a part once its log is deleted.
    entries.insert(
        exit_code_entry("salvage: whole", node.command("salvage data --to whole.db")).await,
    );
    fs::remove_dir_all(node.dir().join("data/wal")).unwrap();
    entries.insert(
        exit_code_entry(
            "salvage: partial",
            node.command("salvage data --to partial.db"),
        )
        .await,
    );

    assert_snapshot("exit-codes", &entries);
}
