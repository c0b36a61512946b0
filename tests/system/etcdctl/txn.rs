//! Checks that `quorate txn` sends the same request as etcdctl for generated scripts.
//!
//! Both talk to a server that only records the request, because a store would not show what a
//! compare or a read asked for. `QUORATE_SEED` selects other scripts, and `QUORATE_SCRIPTS` more of
//! them.
//!
//! `oracle` locates the installed binaries of etcd.

use std::io::{Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use axum::http::{HeaderMap, HeaderValue, Response};
use bytes::Bytes;
use kv_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse};
use prost::Message;
use quorate_harness::{Execute, Finished, grpc_frame, quorate_path};
use quorate_oracle as oracle;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use regex::Regex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// Characters that mean something to a shell, to Go, to JSON or to Unicode.
const SPECIAL_CHARS: &str =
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

fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().expect(name))
}

/// Runs both programs, and records what they send.
struct RequestRecorder {
    endpoint: String,
    requests: mpsc::UnboundedReceiver<TxnRequest>,
}

impl RequestRecorder {
    async fn start() -> RequestRecorder {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let (sender, requests) = mpsc::unbounded_channel();

        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                stream.set_nodelay(true).unwrap();
                tokio::spawn(record_requests(stream, sender.clone()));
            }
        });
        RequestRecorder { endpoint, requests }
    }

    /// Runs `PROGRAM txn` with a script. Returns the request that it sent, or its output if it sent
    /// none.
    async fn run(&mut self, program: PathBuf, script: &str) -> Result<TxnRequest, Finished> {
        let mut input = tempfile::tempfile().unwrap();
        input.write_all(script.as_bytes()).unwrap();
        input.rewind().unwrap();

        let mut command = Command::new(program);
        // Under its own name, the client would refuse a range that `--range` does not confirm.
        command.arg0("etcdctl");
        command.args(["txn", "--dial-timeout=60s", "--command-timeout=60s"]);
        command
            .args(["--endpoints", &self.endpoint])
            .env_clear()
            .stdin(input);
        let output = command.run_async().await;
        self.requests.try_recv().or(Err(output))
    }

    async fn run_etcdctl(&mut self, script: &str) -> Result<TxnRequest, Finished> {
        self.run(oracle::dir().join("etcdctl"), script).await
    }

    async fn run_quorate(&mut self, script: &str) -> Result<TxnRequest, Finished> {
        self.run(quorate_path().into(), script).await
    }

    /// Creates a generator that uses single quotes only if the installed etcdctl reads them
    /// correctly. Early releases of 3.5 cut such a word at the wrong place, or panic.
    async fn script_generator(&mut self) -> ScriptGenerator {
        let unquoted_request = self.run_etcdctl("\nput key value\n\n\n").await.unwrap();
        ScriptGenerator {
            rng: StdRng::seed_from_u64(env_or("QUORATE_SEED", 1)),
            can_use_single_quotes: self.run_etcdctl("\nput key 'value'\n\n\n").await.ok()
                == Some(unquoted_request),
        }
    }
}

/// Serves one connection. A request is recorded before the response, and so before its program
/// ends.
async fn record_requests(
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
            // Skip the five bytes of gRPC's message header.
            let request = TxnRequest::decode(Bytes::from(bytes).split_off(5));
            requests
                .send(without_default_order(request.unwrap()))
                .unwrap();

            let end_of_stream = false;
            let head = Response::builder().header("content-type", "application/grpc");
            let mut response = respond
                .send_response(head.body(()).unwrap(), end_of_stream)
                .unwrap();
            let txn_response = TxnResponse {
                header: Some(ResponseHeader::default()),
                succeeded: true,
                responses: Vec::new(),
            };
            response
                .send_data(grpc_frame(&txn_response), end_of_stream)
                .unwrap();

            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from(0));
            response.send_trailers(trailers).unwrap();
        });
    }
    Ok(())
}

/// Normalizes an ascending sort by key to no sort. It is the default order, so etcd's client
/// library omits it.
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

/// Whether an unquoted word may contain quote characters.
#[derive(Clone, Copy)]
enum InnerQuotes {
    Allowed,
    Forbidden,
}

/// Generates random input for `txn`.
struct ScriptGenerator {
    rng: StdRng,
    can_use_single_quotes: bool,
}

impl ScriptGenerator {
    fn one_of(&mut self, choices: &[&'static str]) -> &'static str {
        choices.choose(&mut self.rng).unwrap()
    }

    /// Up to six characters of [`SPECIAL_CHARS`] that are not in `excluded`, or pieces of
    /// `extra_pieces`.
    fn text(&mut self, excluded: &str, extra_pieces: &[&str]) -> String {
        let chars = SPECIAL_CHARS
            .chars()
            .filter(|c| !excluded.contains(*c))
            .map(String::from);
        let pieces: Vec<String> = chars
            .chain(extra_pieces.iter().map(|piece| (*piece).to_owned()))
            .collect();

        let length = self.rng.random_range(0..=6);
        (0..length)
            .map(|_| pieces.choose(&mut self.rng).unwrap().as_str())
            .collect()
    }

    /// Random text in double quotes. A nonempty `prefix` keeps it from being parsed as a flag.
    fn double_quoted(&mut self, prefix: &str) -> String {
        format!(
            "\"{prefix}{}\"",
            self.text("\"\\", &[&ESCAPES[..], &SPACES].concat())
        )
    }

    /// A quoted or unquoted argument.
    fn word(&mut self, inner_quotes: InnerQuotes) -> String {
        match self.rng.random_range(0..4) {
            0 => self.double_quoted("k"),
            1 if self.can_use_single_quotes => format!("'k{}'", self.text("'", &SPACES)),
            _ => {
                let prefix = self.one_of(&["k", "{", "`", "\\", "#", "é", "\u{3000}k"]);
                let text = match inner_quotes {
                    // `SPECIAL_CHARS` already has both quotes. This makes them more likely.
                    InnerQuotes::Allowed => self.text("", &["\"", "'"]),
                    InnerQuotes::Forbidden => self.text("\"'", &[]),
                };
                format!("{prefix}{text}")
            }
        }
    }

    fn compare(&mut self) -> String {
        let mut string = || {
            if self.rng.random() {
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

        let space_before = self.one_of(&SPACES);
        let space_after = self.one_of(&["\u{a0}", " ", " ", "\t "]);
        let operator = self.one_of(&["=", "!=", "<", ">"]);
        format!("{target}({key}){space_before}{operator}{space_after}{value}")
    }

    fn request(&mut self) -> String {
        let (name, argument_count, flags): (_, _, &[&str]) = match self.rng.random_range(0..8) {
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

        // Quorate deliberately rejects a key and range end such as `a"b c"`, so generate none.
        let second_word_quotes = if name == "put" {
            InnerQuotes::Allowed
        } else {
            InnerQuotes::Forbidden
        };
        let mut words = vec![
            self.word(InnerQuotes::Allowed),
            self.word(second_word_quotes),
        ];
        words.truncate(argument_count);
        if (name, argument_count) == ("put", 1) {
            words.push("--ignore-value".to_owned());
        }

        for _ in 0..self.rng.random_range(0..3) {
            let position = self.rng.random_range(0..=words.len());
            words.insert(position, self.one_of(flags).to_owned());
        }

        let words = words.iter().flat_map(|word| [self.one_of(&SPACES), word]);
        std::iter::once(name).chain(words).collect()
    }

    /// A script in etcdctl's grammar.
    fn script(&mut self) -> String {
        let mut script = String::new();
        // The compares, the requests on success, and those on failure. A blank line ends each part.
        for part in [
            ScriptGenerator::compare,
            ScriptGenerator::request,
            ScriptGenerator::request,
        ] {
            for _ in 0..self.rng.random_range(0..40) {
                script += self.one_of(&["", "", " ", "\u{a0}"]);
                script += &part(self);
                script += self.one_of(&LINE_ENDS);
            }
            script += self.one_of(&LINE_ENDS);
        }
        script
    }

    /// A request with quotes, backslashes and spaces in any place.
    fn arbitrary_put_line(&mut self) -> String {
        let quote = if self.can_use_single_quotes {
            "'"
        } else {
            "\""
        };
        let pieces = ["a", "n", "a ", " ", " \"", "\" ", "\"", "\\", quote, quote];
        let length = self.rng.random_range(1..9);
        let noise: String = (0..length).map(|_| self.one_of(&pieces)).collect();
        format!("put {noise}")
    }
}

#[tokio::test]
async fn txn_script_sends_the_same_request_as_etcdctl() {
    if !oracle::is_installed() {
        return;
    }

    let mut recorder = RequestRecorder::start().await;
    let mut generator = recorder.script_generator().await;
    for _ in 0..env_or("QUORATE_SCRIPTS", 20) {
        let script = generator.script();
        let expected = recorder.run_etcdctl(&script).await.expect(&script);
        let actual = recorder.run_quorate(&script).await.expect(&script);

        // Compare item by item first, so that a failure names the line of the script.
        let describe_items = |request: &TxnRequest| -> Vec<String> {
            let compares = request.compare.iter().map(|compare| format!("{compare:?}"));
            let ops = request.success.iter().chain(&request.failure);
            compares.chain(ops.map(|op| format!("{op:?}"))).collect()
        };
        let script_lines = script.lines().filter(|line| !line.trim().is_empty());
        for ((line, actual), expected) in script_lines
            .zip(describe_items(&actual))
            .zip(describe_items(&expected))
        {
            assert_eq!(actual, expected, "{line:?}");
        }
        assert_eq!(actual, expected, "{script}");
    }
}

/// A line is refused if and only if etcdctl refuses it too, or would not use all of it as a key and
/// a value.
#[tokio::test]
async fn malformed_txn_line_is_rejected() {
    if !oracle::is_installed() {
        return;
    }

    // `put` and exactly two arguments, each unquoted, in single quotes or in double quotes.
    let valid_put = Regex::new(r#"^put( +([^ '"][^ ]*|'[^']*'|"(\\.|[^\\"])*")){2} *$"#).unwrap();
    let mut recorder = RequestRecorder::start().await;
    let mut generator = recorder.script_generator().await;

    let mut equal_count = 0;
    let mut misread_count = 0;
    for _ in 0..4 * env_or("QUORATE_SCRIPTS", 20) {
        let line = generator.arbitrary_put_line();
        // Skip the escapes of a single quote that only Quorate understands.
        if line.contains(r"\'") || line.contains(r#"'"'"'"#) {
            continue;
        }

        let script = format!("\n{line}\n\n\n");
        match (
            recorder.run_etcdctl(&script).await,
            recorder.run_quorate(&script).await,
        ) {
            (Ok(expected), actual) if valid_put.is_match(&line) => {
                assert_eq!(actual, Ok(expected), "{line}");
                equal_count += 1;
            }
            (etcdctl_result, actual) => {
                let rejected = actual.expect_err(&line);
                assert_eq!(rejected.status.code(), Some(2), "{line}: {rejected:?}");
                // If etcdctl accepted this malformed line, it has ignored a part of it.
                misread_count += usize::from(etcdctl_result.is_ok());
            }
        }
    }

    assert!(
        equal_count > 0 && misread_count > 0,
        "{equal_count} equal, {misread_count} misread by etcdctl"
    );
}
