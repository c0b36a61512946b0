//! The exit codes of real runs.

use std::fs;
use std::path::Path;

use bytes::Bytes;
use http::Response;
use quorate_surface::{Entries, Kind, check};
use tokio::net::{TcpListener, TcpStream};

use super::WITHIN;
use super::program::Run;
use super::servers::{Node, free_address};

/// Cases, each with a command line. `{node}` is the address of a node, `{nobody}` one that refuses connections, and `{late}`
/// that of a server whose requests time out.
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
    ("lease keep-alive: no such lease", "lease keep-alive 7 --once"),
    ("lease revoke: no such lease", "lease revoke 7"),
    ("lock: its command exits with 42", "lock name -- sh -c 'exit 42'"),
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
    ("services: done", "services"),
    (
        "services: no endpoint reachable",
        "services --endpoints {nobody} --dial-timeout 10ms",
    ),
    ("health: healthy", "health http://{node}/version --timeout 60"),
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
    ("chaos: all checks succeed", "chaos --again passed"),
    ("chaos: a guarantee is broken", "chaos --again broken"),
    ("chaos: the run proves too little", "chaos --again empty"),
    ("unknown command", "unknown"),
    ("help", "--help"),
];
/// Cases of `txn`, each with its input.
const TRANSACTIONS: [(&str, &str); 3] = [
    ("txn: compares true", "version(a) > 0\n"),
    ("txn: invalid text", "invalid\n"),
    ("txn: a compare false", "version(a) = 0\n"),
];

/// Writes the folder of a chaos run in which consecutive puts returned these revisions.
fn write_run(dir: &Path, revisions: &[u64]) {
    let put = |(at, revision): (usize, &u64)| {
        let put = serde_json::json!({
            "client": 1, "endpoint": "n1", "start_ns": 2 * at, "end_ns": 2 * at + 1,
            "request": {"put": {"key": "r/1", "value": at.to_string()}},
            "outcome": {"ok": {"revision": revision, "reply": "put"}},
        });
        format!("{put}\n")
    };
    let history: String = revisions.iter().enumerate().map(put).collect();
    let settings = r#"{"operations_min": 1, "faults": [], "strangers": true}"#;
    fs::create_dir(dir).unwrap();
    fs::write(dir.join("history.jsonl"), history).unwrap();
    fs::write(dir.join("settings.json"), settings).unwrap();
}

/// Starts a server that says of every request that it has timed out. A silent one would need a short timeout in the client,
/// which an overloaded machine can reach before the request is sent.
async fn late_server() -> String {
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(time_out(stream));
        }
    });
    address
}

async fn time_out(stream: TcpStream) -> Result<(), h2::Error> {
    let mut connection = h2::server::Builder::new().handshake::<_, Bytes>(stream).await?;
    // Dropping a request would reset its stream.
    let mut requests = Vec::new();
    while let Some((request, mut respond)) = connection.accept().await.transpose()? {
        let response = Response::builder().header("content-type", "application/grpc");
        let deadline_exceeded = response.header("grpc-status", "4");
        respond.send_response(deadline_exceeded.body(()).unwrap(), true)?;
        requests.push(request);
    }
    Ok(())
}

async fn entry(case: &str, run: Run) -> String {
    let output = run.output().await;
    // Shown if the test fails.
    eprintln!(
        "{case}: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    format!("{case} -> {}", output.status.code().unwrap_or(-1))
}

#[tokio::test]
async fn exit_codes_remain() {
    let mut node = Node::start("").await;
    let (nobody, late) = (free_address(), late_server().await);
    write_run(&node.dir().join("passed"), &[2, 3]);
    write_run(&node.dir().join("broken"), &[3, 2]);
    write_run(&node.dir().join("empty"), &[]);
    let mut entries = Entries::new();
    for (case, words) in CASES {
        let words = words.replace("{node}", &node.server.address);
        let words = words.replace("{nobody}", &nobody).replace("{late}", &late);
        entries.insert(entry(case, node.client(&words)).await);
    }
    for (case, input) in TRANSACTIONS {
        entries.insert(entry(case, node.client("txn").input(input)).await);
    }
    let status = node.server.process.terminate(WITHIN).await;
    entries.insert(format!("node: SIGTERM -> {}", status.code().unwrap_or(-1)));
    check(Kind::ExitCodes, &entries).unwrap();
}
