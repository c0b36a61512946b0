//! Checks that `quorate txn` sends the same request as etcdctl for generated scripts.
//!
//! Both talk to a server that only records the request, because a store would not show what a
//! compare or a read asked for. `QUORATE_SEED` selects other scripts, and `QUORATE_SCRIPTS` more of
//! them.

use std::io::{Seek, Write};
use std::path::PathBuf;
use std::process::Command;

use axum::http::{HeaderMap, HeaderValue, Response};
use bytes::Bytes;
use kv_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse};
use prost::Message;
use quorate_harness::{Execute, Finished, framed, quorate_path};
use quorate_oracle as oracle;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use regex::Regex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// Characters that mean something to a shell, to Go, to JSON or to Unicode.
const TEXT: &str =
    "abn07=-#$(){}[]:,<>!%`\"'\\é名🦀\u{a0}\u{85}\u{b}\u{2003}\u{3000}\u{200b}\u{201c}";
const ESCAPES: [&str; 14] = [
    r"\a",
    r"\b",
    r"\f",
    r"\n",
    r"\r",
    r"\t",
    r"\v",
    r"\\",
    r#"\""#,
    r"\x00",
    r"\xfF",
    r"\377",
    r"\u00e9",
    r"\U0001F980",
];
const SPACES: [&str; 6] = [" ", " ", " ", "  ", "\t", "\u{c}"];
const LINE_ENDS: [&str; 5] = ["\n", "\n", "\r\n", " \n", "\u{3000}\n"];

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().expect(name))
}

/// Runs both programs, and records what they send.
struct Programs {
    endpoint: String,
    requests: mpsc::UnboundedReceiver<TxnRequest>,
}

impl Programs {
    async fn start() -> Programs {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let (sender, requests) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                stream.set_nodelay(true).unwrap();
                tokio::spawn(record(stream, sender.clone()));
            }
        });
        Programs { endpoint, requests }
    }

    async fn run(&mut self, program: PathBuf, script: &str) -> Result<TxnRequest, Finished> {
        let mut input = tempfile::tempfile().unwrap();
        input.write_all(script.as_bytes()).unwrap();
        input.rewind().unwrap();
        let mut command = Command::new(program);
        command.args(["txn", "--dial-timeout=60s", "--command-timeout=60s"]);
        command
            .args(["--endpoints", &self.endpoint])
            .env_clear()
            .stdin(input);
        let output = command.run_async().await;
        self.requests.try_recv().or(Err(output))
    }

    async fn theirs(&mut self, script: &str) -> Result<TxnRequest, Finished> {
        self.run(oracle::dir().join("etcdctl"), script).await
    }

    async fn ours(&mut self, script: &str) -> Result<TxnRequest, Finished> {
        self.run(quorate_path().into(), script).await
    }

    /// Early releases of etcdctl 3.5 cut a word in single quotes at the wrong place, or panic.
    async fn scripts(&mut self) -> Scripts {
        let plain = self.theirs("\nput key value\n\n\n").await.unwrap();
        Scripts {
            random: StdRng::seed_from_u64(variable("QUORATE_SEED", 1)),
            has_single_quotes: self.theirs("\nput key 'value'\n\n\n").await.ok() == Some(plain),
        }
    }
}

/// Serves one connection. A request is recorded before the response, and so before its program
/// ends.
async fn record(
    stream: TcpStream,
    requests: mpsc::UnboundedSender<TxnRequest>,
) -> Result<(), h2::Error> {
    let mut connection = h2::server::handshake(stream).await?;
    while let Some((request, mut respond)) = connection.accept().await.transpose()? {
        let requests = requests.clone();
        tokio::spawn(async move {
            assert_eq!(request.uri().path(), "/etcdserverpb.KV/Txn");
            let mut body = request.into_body();
            let mut bytes = Vec::new();
            while let Some(data) = body.data().await {
                bytes.extend(data.unwrap());
            }
            let request = TxnRequest::decode(Bytes::from(bytes).split_off(5));
            requests
                .send(without_default_order(request.unwrap()))
                .unwrap();
            let head = Response::builder().header("content-type", "application/grpc");
            let mut response = respond
                .send_response(head.body(()).unwrap(), false)
                .unwrap();
            let answer = TxnResponse {
                header: Some(ResponseHeader::default()),
                succeeded: true,
                responses: Vec::new(),
            };
            response.send_data(framed(&answer), false).unwrap();
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from(0));
            response.send_trailers(trailers).unwrap();
        });
    }
    Ok(())
}

/// etcd's library leaves out an ascending order by key, in which keys are returned anyway.
fn without_default_order(mut request: TxnRequest) -> TxnRequest {
    for op in request.success.iter_mut().chain(&mut request.failure) {
        if let Some(Request::RequestRange(range)) = &mut op.request
            && (range.sort_target(), range.sort_order()) == (SortTarget::Key, SortOrder::Ascend)
        {
            range.set_sort_order(SortOrder::None);
        }
    }
    request
}

/// Generates scripts.
struct Scripts {
    random: StdRng,
    has_single_quotes: bool,
}

impl Scripts {
    fn one_of(&mut self, choices: &[&'static str]) -> &'static str {
        choices.choose(&mut self.random).unwrap()
    }

    /// Up to six characters of [`TEXT`] that are not in `without`, or pieces of `with`.
    fn text(&mut self, without: &str, with: &[&str]) -> String {
        let chars = TEXT
            .chars()
            .filter(|c| !without.contains(*c))
            .map(String::from);
        let pieces: Vec<String> = chars
            .chain(with.iter().map(|piece| (*piece).to_owned()))
            .collect();
        let length = self.random.random_range(0..=6);
        (0..length)
            .map(|_| pieces.choose(&mut self.random).unwrap().as_str())
            .collect()
    }

    /// `first` keeps a word from being a flag.
    fn double_quoted(&mut self, first: &str) -> String {
        format!(
            "\"{first}{}\"",
            self.text("\"\\", &[&ESCAPES[..], &SPACES].concat())
        )
    }

    fn word(&mut self, without: &str) -> String {
        match self.random.random_range(0..4) {
            0 => self.double_quoted("k"),
            1 if self.has_single_quotes => format!("'k{}'", self.text("'", &SPACES)),
            _ => {
                let first = self.one_of(&["k", "{", "`", "\\", "#", "é", "\u{3000}k"]);
                format!(
                    "{first}{}",
                    self.text(without, &["\"", "'"][..2 - without.len()])
                )
            }
        }
    }

    fn compare(&mut self) -> String {
        let mut string = || {
            if self.random.random() {
                self.double_quoted("")
            } else {
                format!("`{}`", self.text("`", &SPACES))
            }
        };
        let key = string();
        let text = string();
        let target = self.one_of(&[
            "val", "value", "value", "ver", "version", "c", "create", "m", "mod",
        ]);
        let number = self.one_of(&[
            r#""0""#,
            "`7`",
            r#""-1""#,
            r#""+010""#,
            r#""9223372036854775807""#,
        ]);
        let value = if target.starts_with("val") {
            &text
        } else {
            number
        };
        let before = self.one_of(&SPACES);
        let after = self.one_of(&["\u{a0}", " ", " ", "\t "]);
        let operator = self.one_of(&["=", "!=", "<", ">"]);
        format!("{target}({key}){before}{operator}{after}{value}")
    }

    fn request(&mut self) -> String {
        let (name, arguments, flags): (_, _, &[&str]) = match self.random.random_range(0..8) {
            0 => (
                "get",
                1,
                &[
                    "--prefix",
                    "--prefix=true",
                    "--prefix=0",
                    "--keys-only",
                    "--limit=3",
                    "--rev 2",
                ],
            ),
            1 => (
                "get",
                1,
                &[
                    "--from-key",
                    "--count-only",
                    "--consistency=s",
                    "--print-value-only",
                ],
            ),
            2 => (
                "get",
                2,
                &[
                    "--order=DESCEND",
                    "--order ascend",
                    "--sort-by=MODIFY",
                    "--sort-by key",
                ],
            ),
            3 => ("del", 1, &["--prefix", "--prev-kv", "--prev-kv=False"]),
            4 => ("del", 2, &["--prev-kv"]),
            5 => ("put", 1, &["--lease=1f", "--lease \"A\""]),
            _ => ("put", 2, &["--prev-kv", "--ignore-lease"]),
        };
        // A range such as `a"b c"` is refused on purpose.
        let second_without = if name == "put" { "" } else { "\"'" };
        let mut words = vec![self.word(""), self.word(second_without)];
        words.truncate(arguments);
        if (name, arguments) == ("put", 1) {
            words.push("--ignore-value".to_owned());
        }
        for _ in 0..self.random.random_range(0..3) {
            let place = self.random.random_range(0..=words.len());
            words.insert(place, self.one_of(flags).to_owned());
        }
        let words = words.iter().flat_map(|word| [self.one_of(&SPACES), word]);
        std::iter::once(name).chain(words).collect()
    }

    /// A script in etcdctl's grammar.
    fn script(&mut self) -> String {
        let mut script = String::new();
        for part in [Scripts::compare, Scripts::request, Scripts::request] {
            for _ in 0..self.random.random_range(0..40) {
                script += self.one_of(&["", "", " ", "\u{a0}"]);
                script += &part(self);
                script += self.one_of(&LINE_ENDS);
            }
            script += self.one_of(&LINE_ENDS);
        }
        script
    }

    /// A request with quotes, backslashes and spaces in any place.
    fn noise(&mut self) -> String {
        let quote = if self.has_single_quotes { "'" } else { "\"" };
        let pieces = ["a", "n", "a ", " ", " \"", "\" ", "\"", "\\", quote, quote];
        let length = self.random.random_range(1..9);
        let noise: String = (0..length).map(|_| self.one_of(&pieces)).collect();
        format!("put {noise}")
    }
}

#[tokio::test]
async fn a_script_results_in_the_request_of_etcdctl() {
    if !oracle::is_installed() {
        return;
    }
    let mut programs = Programs::start().await;
    let mut scripts = programs.scripts().await;
    for _ in 0..variable("QUORATE_SCRIPTS", 20) {
        let script = scripts.script();
        let expected = programs.theirs(&script).await.expect(&script);
        let found = programs.ours(&script).await.expect(&script);
        let lines = |request: &TxnRequest| -> Vec<String> {
            let compares = request.compare.iter().map(|compare| format!("{compare:?}"));
            let ops = request.success.iter().chain(&request.failure);
            compares.chain(ops.map(|op| format!("{op:?}"))).collect()
        };
        let written = script.lines().filter(|line| !line.trim().is_empty());
        for ((line, found), expected) in written.zip(lines(&found)).zip(lines(&expected)) {
            assert_eq!(found, expected, "{line:?}");
        }
        assert_eq!(found, expected, "{script}");
    }
}

/// A line is refused if and only if etcdctl refuses it too, or would not use all of it as a key and
/// a value.
#[tokio::test]
async fn any_other_line_is_refused() {
    if !oracle::is_installed() {
        return;
    }
    let whole = Regex::new(r#"^put( +([^ '"][^ ]*|'[^']*'|"(\\.|[^\\"])*")){2} *$"#).unwrap();
    let mut programs = Programs::start().await;
    let mut scripts = programs.scripts().await;
    let mut same = 0;
    let mut misread = 0;
    for _ in 0..4 * variable("QUORATE_SCRIPTS", 20) {
        let line = scripts.noise();
        // The additions to etcdctl's grammar.
        if line.contains(r"\'") || line.contains(r#"'"'"'"#) {
            continue;
        }
        let script = format!("\n{line}\n\n\n");
        match (programs.theirs(&script).await, programs.ours(&script).await) {
            (Ok(expected), found) if whole.is_match(&line) => {
                assert_eq!(found, Ok(expected), "{line}");
                same += 1;
            }
            (theirs, found) => {
                let refused = found.expect_err(&line);
                assert_eq!(refused.status.code(), Some(2), "{line}: {refused:?}");
                misread += usize::from(theirs.is_ok());
            }
        }
    }
    assert!(
        same > 0 && misread > 0,
        "{same} equal, {misread} misread by etcdctl"
    );
}
