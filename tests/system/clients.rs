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
const DEMO_ADDRESS: &str = "127.0.0.1:2379";
/// The limit for a client to continue, also after the leader was killed.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The first part of the page between these two texts.
fn page_text_between(begin: &str, end: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(begin).unwrap();
    rest.split_once(end).unwrap().0
}

/// Installs the Python client that the page names, which also installs gRPC's library.
pub(crate) fn install_python_client() -> Option<PathBuf> {
    install_pypi_package(page_text_between("pip install ", "\n"))
}

/// Installs a package from PyPI, once for each build directory, and returns its directory. If that
/// is impossible, the test counts as skipped.
pub(crate) fn install_pypi_package(package: &str) -> Option<PathBuf> {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(package);
    if !dir.exists() {
        let staging_dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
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
            .arg(staging_dir.path())
            .status();
        let need = Need {
            what: "a client library from PyPI",
            how_to_get: "install the Debian package python3-pip, and connect to the network",
        };
        if !need.is_met(pip.is_ok_and(|status| status.success())) {
            return None;
        }

        // Another test may have installed it meanwhile.
        let renamed = std::fs::rename(staging_dir.path(), &dir);
        assert!(dir.exists(), "{renamed:?}");
    }
    Some(dir)
}

async fn wait_for_line(program: &Process, line: &str) {
    eventually_within(line, CLIENT_TIMEOUT, || async {
        let log = program.log();
        log.lines()
            .any(|printed| printed == line)
            .then_some(())
            .ok_or(log)
    })
    .await;
}

/// OpenStack's etcd3gw parses each chunk of a watch of the JSON gateway as a message.
async fn assert_one_message_per_chunk(address: &str, system: &System) {
    // The key is `large`, in base64.
    let watch = r#"{"create_request": {"key": "bGFyZ2U="}}"#;
    let mut connection = BufReader::new(TcpStream::connect(address).await.unwrap());
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{watch}",
        watch.len()
    );
    connection.write_all(request.as_bytes()).await.unwrap();

    // Skip the response headers.
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        connection.read_line(&mut line).await.unwrap();
    }

    // The first message confirms the watch, and each later one is the event of a large put.
    for number in 0..3 {
        let mut size = String::new();
        connection.read_line(&mut size).await.unwrap();
        // Each chunk begins with its size in hexadecimal, and is followed by CRLF.
        let chunk_len = usize::from_str_radix(size.trim(), 16).unwrap();
        let mut chunk = vec![0; chunk_len + "\r\n".len()];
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

/// Calls each address with the unusual values of `:authority` that clients send: a list of
/// addresses, which is the default of gRPC's C library, and the values of etcd's Go client 3.5.0
/// and of etcdctl 3.4. The bytes are an encoded `RangeRequest` for the key `k`.
const AUTHORITIES_SCRIPT: &str = r##"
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
async fn etcd_clients_work_and_survive_leader_loss() {
    let Some(library_dir) = install_python_client() else {
        return;
    };

    let mut system = System::start(3).await;
    let node_address = system.cluster.urls()[0].replace("http://", "");
    let addresses = [system.kv_address(), node_address];
    for address in &addresses {
        assert_one_message_per_chunk(address, &system).await;
    }

    let dir = tempfile::tempdir().unwrap();
    // Each program gets the addresses as its arguments.
    let start_python = |name, code: &str| {
        let code = format!("import sys; sys.path.insert(0, {library_dir:?})\n{code}");
        let args = [&["-u".to_owned(), "-c".to_owned(), code][..], &addresses].concat();
        Process::start_program(Path::new("python3"), name, dir.path(), args)
    };
    let mut authority_checks = start_python("authorities", AUTHORITIES_SCRIPT);
    assert!(
        authority_checks
            .wait_for_exit(CLIENT_TIMEOUT)
            .await
            .success(),
        "{}",
        authority_checks.log()
    );

    // Run the Python example from the documentation against this cluster.
    let code = page_text_between("```python\n", "```");
    assert!(code.contains(DEMO_ADDRESS));
    let program = start_python("colors", &code.replace(DEMO_ADDRESS, &system.kv_address()));
    wait_for_line(&program, "swapped: True").await;
    wait_for_line(&program, "color: green").await;

    // The watch of the example survives the loss of the leader.
    let leader = system.cluster.leader().await;
    system.cluster.nodes[leader].kill();
    eventually_within("a write", CLIENT_TIMEOUT, || async {
        let result = put(system.client(), "color", "red").await;
        result.map(drop).map_err(|error| error.to_string())
    })
    .await;
    wait_for_line(&program, "color: red").await;

    // The key that the example has attached to a lease has survived the change of leader.
    let request = RangeRequest {
        key: "workers/python".into(),
        ..RangeRequest::default()
    };
    let worker = system.client().range(request).await.unwrap();
    assert_ne!(worker.kvs[0].lease, 0);
}
