//! The advice after an unknown outcome, tried with a first write that arrives after the second.

use quorate_harness::{DEADLINE, Execute, Launcher, client_command};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const OUTCOME_UNKNOWN_EXIT_CODE: i32 = 7;

// Parts of HTTP/2.
const PREFACE_BYTES: usize = 24;
const EMPTY_SETTINGS_FRAME: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;

/// Reads frames up to the one that ends a request or a response.
async fn read_message(connection: &mut TcpStream) -> Vec<u8> {
    let mut frames = Vec::new();
    loop {
        let mut header = [0; 9];
        connection.read_exact(&mut header).await.unwrap();
        let [high, middle, low, kind, flags, ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        connection.read_exact(&mut payload).await.unwrap();

        frames.extend(header.into_iter().chain(payload));
        if matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
            return frames;
        }
    }
}

/// Runs a write over a link that holds the request back and then breaks. Returns the request and
/// what the command has printed.
async fn send_over_slow_link(line: &str) -> (Vec<u8>, String) {
    let link = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut command = client_command(&link.local_addr().unwrap().to_string(), line);
    let hold_back = async {
        let (mut client, _) = link.accept().await.unwrap();
        client.write_all(&EMPTY_SETTINGS_FRAME).await.unwrap();
        let mut preface = vec![0; PREFACE_BYTES];
        client.read_exact(&mut preface).await.unwrap();
        [preface, read_message(&mut client).await].concat()
    };

    let hold_back = tokio::time::timeout(DEADLINE, hold_back);
    let (request, output) = tokio::join!(hold_back, command.run_async());
    output.assert_failure(OUTCOME_UNKNOWN_EXIT_CODE, "outcome unknown");
    (request.unwrap(), output.stderr_text())
}

/// Delivers a request that was held back, and waits for its response.
async fn deliver(request: &[u8], node: &str) {
    let mut connection = TcpStream::connect(node).await.unwrap();
    connection.write_all(request).await.unwrap();
    let response = tokio::time::timeout(DEADLINE, read_message(&mut connection));
    response.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_condition_on_the_first_attempt_protects_the_second() {
    let cluster = Launcher::new(1).start().await;
    let node = cluster.addresses();
    let run = async |line: &str| {
        let output = client_command(&node, line).run_async().await;
        output.assert_success()
    };

    for (has_condition, survivor) in [(false, "first\n"), (true, "second\n")] {
        let old: Value = serde_json::from_str(&run("put key old -w json").await).unwrap();
        let conditional = |value| {
            format!(
                "put key {value} --if-revision {}",
                old["header"]["revision"]
            )
        };
        let first = if has_condition {
            conditional("first")
        } else {
            "put key first".to_owned()
        };

        let (request, advice) = send_over_slow_link(&first).await;
        for words in ["may still be, even after a later write", "--if-revision"] {
            assert!(advice.contains(words), "{advice}");
        }

        // The read suggests that the first write has failed.
        assert_eq!(run("get key --print-value-only").await, "old\n");
        run(&conditional("second")).await;
        deliver(&request, &node).await;
        assert_eq!(run("get key --print-value-only").await, survivor);
    }
}
