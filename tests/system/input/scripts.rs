//! What `txn`, `repl`, `watch -i` and `put` read from standard input, and what `watch` and `lock`
//! pass to a command.
//!
//! `capped` runs `quorate` with limits on its memory and file sizes. A `Target` is a running
//! cluster. `assert_failure` takes the expected exit code and a part of the error message.

use std::io::{self, BufRead, BufReader, Read, Write};

use quorate_harness::Finished;
use tempfile::TempDir;

use super::capped;
use crate::etcdctl::target::Target;

/// A single node, and a working directory for the client commands that are run against it.
struct TestNode {
    target: Target,
    dir: TempDir,
}

impl TestNode {
    async fn start() -> TestNode {
        TestNode {
            target: Target::start_nodes(1).await,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn connection_flags(&self) -> [String; 3] {
        let endpoint = format!("--endpoints={}", self.target.endpoint());
        [
            endpoint,
            "--command-timeout=60s".into(),
            "--dial-timeout=60s".into(),
        ]
    }

    fn run(&self, args: &[&str], input: impl Read + Send) -> Finished {
        let flags = self.connection_flags();
        let flags = flags.each_ref().map(String::as_str);
        capped::run(self.dir.path(), &[&flags, args].concat(), input)
    }

    /// Starts a command, and leaves its standard input open.
    fn spawn(&self, args: &[&str], input: &[u8]) -> std::process::Child {
        let mut command = capped::command(self.dir.path(), args);
        let mut child = command.args(self.connection_flags()).spawn().unwrap();
        child.stdin.as_mut().unwrap().write_all(input).unwrap();
        child
    }

    /// Deletes all keys, and returns them and their values, each on its own line.
    fn drain_keys(&self) -> String {
        let deleted = self.run(&["del", "", "--prefix", "--prev-kv", "--yes"], io::empty());
        let output = deleted.assert_success();
        let (_count, keys_and_values) = output.split_once('\n').unwrap();
        keys_and_values.to_owned()
    }
}

/// Encodes `text` as plain UTF-8, and as Windows programs save it: with a byte order mark and CRLF,
/// in UTF-8 and in both byte orders of UTF-16.
fn text_encodings(text: &str) -> [Vec<u8>; 4] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let little_endian = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big_endian = windows.encode_utf16().flat_map(u16::to_be_bytes).collect();
    [text.into(), windows.into(), little_endian, big_endian]
}

/// Repeats a line without end.
struct RepeatingReader(io::Cursor<String>);

fn repeat_forever(line: &str) -> RepeatingReader {
    // A buffer of at least 64 KiB keeps the reads large.
    let repetitions = 64 * 1024 / line.len() + 1;
    RepeatingReader(io::Cursor::new(line.repeat(repetitions)))
}

impl Read for RepeatingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.0.fill_buf()?.is_empty() {
            self.0.set_position(0);
        }
        self.0.read(buffer)
    }
}

#[tokio::test]
async fn scripts_have_the_same_effect_in_every_encoding() {
    let node = TestNode::start().await;
    // U+3000 is a wide space that does not separate words. If it did, `del` would delete the range
    // from `a` to `z`, and with it the key `b`.
    let transaction = "create(`é`) = `0`\n\nput é {\"x\":\"y\"}\nput k O'Brien\ndel a\u{3000}z\n\nput wrong branch\n\n";
    let commands = format!("put a [\"b c\", 1]\n# a comment\ntxn\n{transaction}put z 'the end'\n");

    for (transaction, commands) in text_encodings(transaction)
        .iter()
        .zip(text_encodings(&commands))
    {
        node.run(&["put", "b", "stays"], io::empty())
            .assert_success();
        node.run(&["txn"], &transaction[..]).assert_success();
        assert_eq!(
            node.drain_keys(),
            "b\nstays\nk\nO'Brien\né\n{\"x\":\"y\"}\n"
        );

        node.run(&["repl"], &*commands).assert_success();
        let expected = "a\n[\"b c\", 1]\nk\nO'Brien\nz\nthe end\né\n{\"x\":\"y\"}\n";
        assert_eq!(node.drain_keys(), expected);
    }

    node.run(&["put", r#"{"é":1}"#, "v"], io::empty())
        .assert_success();
    for lines in text_encodings("watch {\"é\":1} --rev 1\n") {
        let mut watch = node.spawn(&["watch", "-i"], &lines);
        let printed = BufReader::new(watch.stdout.take().unwrap()).lines().take(3);
        assert_eq!(
            printed.map(Result::unwrap).collect::<Vec<_>>(),
            ["PUT", r#"{"é":1}"#, "v"]
        );
        assert!(watch.wait().unwrap().success());
    }
}

#[tokio::test]
async fn value_from_stdin_is_stored_unchanged() {
    let node = TestNode::start().await;
    for value in text_encodings("é\n") {
        node.run(&["put", "k"], &*value).assert_success();
        let read = node.spawn(&["get", "k", "--print-value-only"], b"");
        assert_eq!(
            read.wait_with_output().unwrap().stdout,
            [&*value, b"\n"].concat()
        );
    }
}

#[tokio::test]
async fn a_script_that_could_be_misread_stores_nothing() {
    let node = TestNode::start().await;
    // `\xe9` is `é` in Latin-1. Empty lines separate the three parts of a transaction, so in the
    // "three parts" cases an extra one at the start pushes `put b 2` into a fourth.
    for (command, script, cause) in [
        (
            &["txn"][..],
            &b"\nput k caf\xe9\n"[..],
            "line 2: it is not UTF-8",
        ),
        (&["txn"], b"\n\nput a 1\n\nput b 2\n", "three parts"),
        (&["txn", "-i"], b"\n\nput a 1\n\nput b 2\n", "three parts"),
        (&["del", "a", "—prefix"], b"", "typographic dash"),
        (
            &["txn"],
            "\ndel a –from-key\n\n\n".as_bytes(),
            "typographic dash",
        ),
        (&["repl"], "del a ––prefix\n".as_bytes(), "typographic dash"),
        (&["repl"], b"put k caf\xe9\n", "not UTF-8"),
        (&["repl"], b"put k name=\"x\"\n", "would lose quotes"),
        (
            &["repl"],
            b"put k C:\\new\n",
            "would lose quotes or backslashes",
        ),
        (&["repl"], b"put k {\"x\":y}\n", "looks like JSON"),
        (&["repl"], b"put color #fff\nget a\n", "put needs a value"),
        (
            &["repl"],
            b"txn -i\nmod(a) >= 1\n\nput a 1\n\n\n",
            "invalid transaction",
        ),
        (&["watch", "-i"], b"watch caf\xe9\n", "not UTF-8"),
    ] {
        let output = node.run(command, script);
        assert!(
            !output.status.success() && output.stderr_text().contains(cause),
            "{cause}: {output:?}"
        );
    }

    assert_eq!(node.drain_keys(), "");
}

#[tokio::test]
async fn a_complete_transaction_runs_while_its_input_stays_open() {
    let node = TestNode::start().await;
    for command in [&["txn"][..], &["txn", "-i"]] {
        let mut child = node.spawn(command, b"\nput a 1\n\n\n");
        // `wait` would close standard input, so take it out of the child first.
        let _stdin = child.stdin.take();
        assert!(child.wait().unwrap().success());
        assert_eq!(node.drain_keys(), "a\n1\n");
    }
}

#[tokio::test]
async fn endless_input_is_refused_at_a_limit() {
    let node = TestNode::start().await;
    for command in [
        &["put", "a"][..],
        &["txn"],
        &["txn", "-i"],
        &["repl"],
        &["watch", "-i"],
    ] {
        node.run(command, io::repeat(0))
            .assert_failure(2, "limit of 64 MiB");
    }

    let long_line = format!("{}\n", "a".repeat(1 << 20));
    for (line, cause) in [
        ("\n", "limit of 1000000 lines"),
        ("get a --prefix\n", "limit of 1000000 lines"),
        (&long_line, "limit of 64 MiB"),
    ] {
        let input = b"\n".chain(repeat_forever(line));
        node.run(&["txn"], input).assert_failure(2, cause);
    }

    for command in ["txn", "repl"] {
        // One line that stays below the limit of 64 MiB.
        let input = b"\n".chain(repeat_forever("a ").take(60 << 20));
        node.run(&[command], input)
            .assert_failure(2, "limit of 10000 words");
    }
}

#[test]
fn endless_watches_are_refused_at_a_limit() {
    // A server that never responds keeps all watches waiting, and costs nothing.
    let silent_listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("--endpoints={}", silent_listener.local_addr().unwrap());
    let args = [
        "watch",
        "-i",
        "--command-timeout=1h",
        "--dial-timeout=1h",
        &endpoint,
    ];

    let dir = tempfile::tempdir().unwrap();
    capped::run(dir.path(), &args, repeat_forever("watch a\n"))
        .assert_failure(2, "limit of 10000 watches");
}

#[tokio::test]
async fn value_that_cannot_be_passed_to_a_child_process_is_reported() {
    let node = TestNode::start().await;
    // The second value is too long for an environment variable: Linux allows at most 2 MiB, with
    // pages of 64 KiB, and each NUL is escaped as four bytes.
    for length in [1, 600_000] {
        node.run(&["put", "k"], io::repeat(0).take(length))
            .assert_success();
    }

    let watch = [
        "watch",
        "k",
        "--rev=1",
        "--",
        "printenv",
        "ETCD_WATCH_VALUE",
    ];
    let output = node.run(&watch, io::empty());
    output.assert_failure(
        1,
        "at revision 3 was not handled: printenv cannot be run: ETCD_WATCH_VALUE has",
    );
    assert_eq!(output.stdout, b"\"\\x00\"\n");

    // The error says how to resume the watch after that event.
    let line = &b"watch k --rev=3 -- true\n"[..];
    node.run(&["watch", "-i"], line)
        .assert_failure(1, "--rev 4 after it");

    node.drain_keys();
    let line = &b"lock a\0b true\n"[..];
    node.run(&["repl"], line)
        .assert_failure(2, "ETCD_LOCK_KEY contains a NUL byte");
    assert_eq!(node.drain_keys(), "", "the lock is released");
}
