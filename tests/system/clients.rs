//! Runs the first Python program in docs/start/clients.md as it is printed there. The one in Rust
//! is compiled with the examples of the client library.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kv_proto::etcdserverpb::RangeRequest;
use quorate_harness::{Process, System, eventually_within, put};
use quorate_needs::Need;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const PAGE: &str = include_str!("../../docs/start/clients.md");
/// The balancer of `quorate demo`, which the program uses.
const DEMO: &str = "127.0.0.1:2379";
/// The limit for a client to continue, also after the leader was killed.
const PRINTED_WITHIN: Duration = Duration::from_secs(30);

/// The first part of the page between these two texts.
fn between(begin: &str, end: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(begin).unwrap();
    rest.split_once(end).unwrap().0
}

/// The package that the page names. It depends on gRPC's library.
pub(crate) fn library() -> Option<PathBuf> {
    installed(between("pip install ", "\n"))
}

/// Installs a package from PyPI, once for each build directory. If that is impossible, the test
/// counts as skipped.
pub(crate) fn installed(package: &str) -> Option<PathBuf> {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(package);
    if !dir.exists() {
        let unfinished = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let pip = Command::new("python3")
            .args([
                "-m",
                "pip",
                "install",
                "--quiet",
                "--no-compile",
                package,
                "--target",
            ])
            .arg(unfinished.path())
            .status();
        let need = Need {
            what: "a client library from PyPI",
            cure: "install the Debian package python3-pip, and connect to the network",
        };
        if !need.is_met(pip.is_ok_and(|status| status.success())) {
            return None;
        }
        // Another test may have installed it meanwhile.
        let renamed = std::fs::rename(unfinished.path(), &dir);
        assert!(dir.exists(), "{renamed:?}");
    }
    Some(dir)
}

async fn prints(program: &Process, line: &str) {
    eventually_within(line, PRINTED_WITHIN, || async {
        let log = program.log();
        log.lines()
            .any(|printed| printed == line)
            .then_some(())
            .ok_or(log)
    })
    .await;
}

/// OpenStack's etcd3gw parses each chunk of a watch of the JSON gateway as a message.
async fn messages_are_chunks(address: &str, system: &System) {
    let watch = r#"{"create_request": {"key": "bGFyZ2U="}}"#;
    let mut connection = BufReader::new(TcpStream::connect(address).await.unwrap());
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{watch}",
        watch.len()
    );
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        connection.read_line(&mut line).await.unwrap();
    }
    for number in 0..3 {
        let mut size = String::new();
        connection.read_line(&mut size).await.unwrap();
        let mut chunk = vec![0; usize::from_str_radix(size.trim(), 16).unwrap() + 2];
        connection.read_exact(&mut chunk).await.unwrap();
        let message: serde_json::Value = serde_json::from_slice(&chunk).unwrap();
        assert_eq!(
            message["result"]["created"] == true,
            number == 0,
            "{address}"
        );
        put(system.client(), "large", vec![b'v'; 200_000])
            .await
            .unwrap();
    }
}

/// gRPC's core sends the list of addresses as `:authority`. The others are those of etcd's Go
/// client 3.5.0 and of etcdctl 3.4.
const AUTHORITIES: &str = r##"
import grpc
for address in sys.argv[1:]:
    for authority in [None, f"#initially=[http://{address}]", f"http://{address}"]:
        options = [("grpc.default_authority", authority)] if authority else []
        with grpc.insecure_channel(f"ipv4:{address},{address}", options) as channel:
            # The second call refers to the authority of the first.
            for _ in range(2):
                assert channel.unary_unary("/etcdserverpb.KV/Range")(b"\x0a\x01k", timeout=30)
"##;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_written_for_etcd() {
    let Some(library) = library() else { return };
    let mut system = System::start(3).await;
    let node = system.cluster.urls()[0].replace("http://", "");
    let addresses = [system.kv_address(), node];
    for address in &addresses {
        messages_are_chunks(address, &system).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let python = |name, code: &str| {
        let code = format!("import sys; sys.path.insert(0, {library:?})\n{code}");
        let args = [&["-u".to_owned(), "-c".to_owned(), code][..], &addresses].concat();
        Process::start_program(Path::new("python3"), name, dir.path(), args)
    };
    let mut calls = python("authorities", AUTHORITIES);
    assert!(
        calls.wait_for_exit(PRINTED_WITHIN).await.success(),
        "{}",
        calls.log()
    );

    let code = between("```python\n", "```");
    assert!(code.contains(DEMO));
    let program = python("colors", &code.replace(DEMO, &system.kv_address()));
    prints(&program, "swapped: True").await;
    prints(&program, "color: green").await;

    let leader = system.cluster.leader().await;
    system.cluster.nodes[leader].kill();
    eventually_within("a write", PRINTED_WITHIN, || async {
        let done = put(system.client(), "color", "red").await;
        done.map(drop).map_err(|error| error.to_string())
    })
    .await;
    prints(&program, "color: red").await;
    let worker = RangeRequest {
        key: "workers/python".into(),
        ..RangeRequest::default()
    };
    let worker = system.client().range(worker).await.unwrap();
    assert_ne!(worker.kvs[0].lease, 0);
}
