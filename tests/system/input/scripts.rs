//! What `txn`, `repl`, `watch -i` and `put` read from standard input, and what `watch` and `lock`
//! pass to a command.

use std::io::{self, BufRead, BufReader, Read, Write};

use quorate_harness::Finished;
use tempfile::TempDir;

use super::capped;
use crate::etcdctl::target::Target;

/// A node, and commands against it.
struct Store {
    target: Target,
    dir: TempDir,
}

impl Store {
    async fn start() -> Store {
        Store {
            target: Target::start_nodes(1).await,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn flags(&self) -> [String; 3] {
        let endpoint = format!("--endpoints={}", self.target.endpoint());
        [
            endpoint,
            "--command-timeout=60s".into(),
            "--dial-timeout=60s".into(),
        ]
    }

    fn run(&self, args: &[&str], input: impl Read + Send) -> Finished {
        let flags = self.flags();
        let flags = flags.each_ref().map(String::as_str);
        capped::run(self.dir.path(), &[&flags, args].concat(), input)
    }

    /// Starts a command, and leaves its standard input open.
    fn spawn(&self, args: &[&str], input: &[u8]) -> std::process::Child {
        let mut command = capped::command(self.dir.path(), args);
        let mut child = command.args(self.flags()).spawn().unwrap();
        child.stdin.as_mut().unwrap().write_all(input).unwrap();
        child
    }

    /// All keys and values, each on a line. Deletes them.
    fn take(&self) -> String {
        let deleted = self.run(&["del", "", "--prefix", "--prev-kv"], io::empty());
        deleted
            .assert_success()
            .split_once('\n')
            .unwrap()
            .1
            .to_owned()
    }
}

/// A text as Unix, Notepad and PowerShell save it.
fn as_saved(text: &str) -> [Vec<u8>; 4] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let little = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big = windows.encode_utf16().flat_map(u16::to_be_bytes).collect();
    [text.into(), windows.into(), little, big]
}

/// Repeats a line without end.
struct Endless(io::Cursor<String>);

fn endless(line: &str) -> Endless {
    Endless(io::Cursor::new(line.repeat(1 + (1 << 16) / line.len())))
}

impl Read for Endless {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.0.fill_buf()?.is_empty() {
            self.0.set_position(0);
        }
        self.0.read(buffer)
    }
}

#[tokio::test]
async fn scripts_mean_the_same_however_they_are_saved() {
    let store = Store::start().await;
    let transaction = "create(`é`) = `0`\n\nput é {\"x\":\"y\"}\nput k O'Brien\ndel a\u{3000}z\n\nput wrong branch\n\n";
    let commands = format!("put a [\"b c\", 1]\n# a comment\ntxn\n{transaction}put z 'the end'\n");
    for (transaction, commands) in as_saved(transaction).iter().zip(as_saved(&commands)) {
        store
            .run(&["put", "b", "stays"], io::empty())
            .assert_success();
        store.run(&["txn"], &transaction[..]).assert_success();
        assert_eq!(store.take(), "b\nstays\nk\nO'Brien\né\n{\"x\":\"y\"}\n");
        store.run(&["repl"], &*commands).assert_success();
        let expected = "a\n[\"b c\", 1]\nk\nO'Brien\nz\nthe end\né\n{\"x\":\"y\"}\n";
        assert_eq!(store.take(), expected);
    }
    store
        .run(&["put", r#"{"é":1}"#, "v"], io::empty())
        .assert_success();
    for lines in as_saved("watch {\"é\":1} --rev 1\n") {
        let mut watch = store.spawn(&["watch", "-i"], &lines);
        let printed = BufReader::new(watch.stdout.take().unwrap()).lines().take(3);
        assert_eq!(
            printed.map(Result::unwrap).collect::<Vec<_>>(),
            ["PUT", r#"{"é":1}"#, "v"]
        );
        assert!(watch.wait().unwrap().success());
    }
}

#[tokio::test]
async fn a_value_on_standard_input_stays_bytes() {
    let store = Store::start().await;
    for value in as_saved("é\n") {
        store.run(&["put", "k"], &*value).assert_success();
        let read = store.spawn(&["get", "k", "--print-value-only"], b"");
        assert_eq!(
            read.wait_with_output().unwrap().stdout,
            [&*value, b"\n"].concat()
        );
    }
}

#[tokio::test]
async fn a_script_that_could_be_misread_stores_nothing() {
    let store = Store::start().await;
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
        let ended = store.run(command, script);
        assert!(
            !ended.status.success() && ended.stderr_text().contains(cause),
            "{cause}: {ended:?}"
        );
    }
    assert_eq!(store.take(), "");
}

#[tokio::test]
async fn a_complete_transaction_runs_while_its_input_stays_open() {
    let store = Store::start().await;
    for command in [&["txn"][..], &["txn", "-i"]] {
        let mut child = store.spawn(command, b"\nput a 1\n\n\n");
        let _open = child.stdin.take();
        assert!(child.wait().unwrap().success());
        assert_eq!(store.take(), "a\n1\n");
    }
}

#[tokio::test]
async fn endless_input_is_refused_at_a_limit() {
    let store = Store::start().await;
    for command in [
        &["put", "a"][..],
        &["txn"],
        &["txn", "-i"],
        &["repl"],
        &["watch", "-i"],
    ] {
        store
            .run(command, io::repeat(0))
            .assert_failure(2, "limit of 64 MiB");
    }
    let long = format!("{}\n", "a".repeat(1 << 20));
    for (line, cause) in [
        ("\n", "limit of 1000000 lines"),
        ("get a --prefix\n", "limit of 1000000 lines"),
        (&long, "limit of 64 MiB"),
    ] {
        let input = b"\n".chain(endless(line));
        store.run(&["txn"], input).assert_failure(2, cause);
    }
    for command in ["txn", "repl"] {
        let input = b"\n".chain(endless("a ").take(60 << 20));
        store
            .run(&[command], input)
            .assert_failure(2, "limit of 10000 words");
    }
}

#[test]
fn endless_watches_are_refused_at_a_limit() {
    // A server that never responds keeps all watches waiting, and costs nothing.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("--endpoints={}", silent.local_addr().unwrap());
    let args = [
        "watch",
        "-i",
        "--command-timeout=1h",
        "--dial-timeout=1h",
        &endpoint,
    ];
    let dir = tempfile::tempdir().unwrap();
    capped::run(dir.path(), &args, endless("watch a\n"))
        .assert_failure(2, "limit of 10000 watches");
}

#[tokio::test]
async fn what_a_command_cannot_receive_is_named() {
    let store = Store::start().await;
    // With pages of 64 KiB, Linux allows 2 MiB. Each NUL takes four bytes in quotes.
    for length in [1, 600_000] {
        store
            .run(&["put", "k"], io::repeat(0).take(length))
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
    let ended = store.run(&watch, io::empty());
    ended.assert_failure(
        1,
        "at revision 3 was not handled: printenv cannot be run: ETCD_WATCH_VALUE has",
    );
    assert_eq!(ended.stdout, b"\"\\x00\"\n");
    let line = &b"watch k --rev=3 -- true\n"[..];
    store
        .run(&["watch", "-i"], line)
        .assert_failure(1, "--rev 4 after it");

    store.take();
    let line = &b"lock a\0b true\n"[..];
    store
        .run(&["repl"], line)
        .assert_failure(2, "ETCD_LOCK_KEY contains a NUL byte");
    assert_eq!(store.take(), "", "the lock is released");
}
