//! Parses a request such as `put key "a value"`, with the arguments of the command of the same
//! name.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser};
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp};

use super::LineError;
use crate::{
    exit::Failure,
    key_args::{DelArgs, RangeArgs, RevisionArgs, WriteArgs},
    output::RangeView,
    values::is_flag_with_typographic_dash,
    words::{self, SplitLine},
};

/// A request in a transaction. Of a repeated flag, the last one counts.
#[derive(Parser)]
#[command(
    no_binary_name = true,
    disable_help_flag = true,
    disable_help_subcommand = true,
    args_override_self = true
)]
enum RequestLine {
    Get {
        #[command(flatten)]
        args: RangeArgs,
        #[command(flatten)]
        revisions: RevisionArgs,
        /// Has no effect in a transaction of etcdctl either.
        #[arg(long = "print-value-only")]
        _print_value_only: bool,
    },
    Put(WriteArgs),
    Del(DelArgs),
}

/// Parses the requests of one transaction. The clap parser is reused, because building it takes far
/// longer than parsing a line.
pub(super) struct RequestParser {
    parser: clap::Command,
    /// The refusal of the first `del` that lacks the `--range` or `--yes` that its keys need.
    pub(super) unconfirmed_deletion: Option<Failure>,
}

impl RequestParser {
    pub(super) fn new() -> RequestParser {
        RequestParser {
            parser: RequestLine::command(),
            unconfirmed_deletion: None,
        }
    }

    /// Returns the request, and how to print its response.
    pub(super) fn parse(&mut self, line: &str) -> Result<(RequestOp, RangeView), LineError> {
        let parsed = self.parse_words(words::split(line, words::is_space)?);
        // Like etcdctl, the first attempt splits only at ASCII spaces. If that gives no request,
        // other spaces such as U+3000 were meant to separate words.
        let (request, view) =
            parsed.or_else(|error| match words::split(line, char::is_whitespace) {
                Ok(words) => self.parse_words(words).or(Err(error)),
                Err(_) => Err(error),
            })?;

        let request = Some(request);
        Ok((RequestOp { request }, view))
    }

    fn parse_words(&mut self, line: SplitLine) -> Result<(Request, RangeView), LineError> {
        // Text such as `a"b c"` is one word for a shell, but two here. The second would silently
        // become the end of a range.
        if line.has_space_in_inner_quotes && matches!(&line.words[0][..], b"get" | b"del") {
            return Err(LineError::SpaceInInnerQuotes);
        }

        if let Some(request) = parse_without_flags(&line.words) {
            return Ok((request, RangeView::default()));
        }

        let words = self
            .normalize_bool_flags(line.words)
            .into_iter()
            .map(OsString::from_vec);
        let matches = self.parser.try_get_matches_from_mut(words);
        let parsed =
            matches.and_then(|mut matches| RequestLine::from_arg_matches_mut(&mut matches));

        let mut view = RangeView::default();
        let request =
            match parsed.map_err(|error| LineError::Argument(summarize_clap_error(&error)))? {
                RequestLine::Get {
                    args, revisions, ..
                } => {
                    view.keys_only = args.keys_only;
                    view.count_only = args.count_only;
                    Request::RequestRange(
                        revisions
                            .apply_filters(args.request())
                            .map_err(LineError::Argument)?,
                    )
                }
                RequestLine::Put(args) => {
                    let value = args.value.clone().or(args.ignore_value.then(Bytes::new));
                    Request::RequestPut(args.request(value.ok_or(LineError::NoValue)?))
                }
                RequestLine::Del(args) => {
                    if self.unconfirmed_deletion.is_none() {
                        self.unconfirmed_deletion = args.check_scope().err();
                    }
                    Request::RequestDeleteRange(args.request())
                }
            };
        Ok((request, view))
    }

    /// Replaces Go's `--prefix=true` with `--prefix`, and lets `--prefix=false` remove it.
    fn normalize_bool_flags(&self, words: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
        let name = words.first().and_then(|name| str::from_utf8(name).ok());
        let Some(command) = name.and_then(|name| self.parser.find_subcommand(name)) else {
            return words;
        };

        let mut normalized = Vec::new();
        let mut accepts_flags = true;
        for word in words {
            // After `--`, all words are positional.
            accepts_flags &= word != b"--";
            match parse_bool_flag(command, &word) {
                Some((flag, true)) if accepts_flags => normalized.push(flag),
                Some((flag, false)) if accepts_flags => {
                    normalized.retain(|earlier| *earlier != flag)
                }
                _ => normalized.push(word),
            }
        }
        normalized
    }
}

/// Splits a word such as `--prefix=true` into the flag and its value, if that flag is a switch.
fn parse_bool_flag(command: &clap::Command, word: &[u8]) -> Option<(Vec<u8>, bool)> {
    let (name, value) = str::from_utf8(word)
        .ok()?
        .strip_prefix("--")?
        .split_once('=')?;
    let flag = command
        .get_arguments()
        .find(|flag| flag.get_long() == Some(name))?;
    if flag.get_action().takes_values() {
        return None;
    }

    let is_set = match value {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => true,
        "0" | "f" | "F" | "false" | "False" | "FALSE" => false,
        _ => return None,
    };
    Some((format!("--{name}").into_bytes(), is_set))
}

/// Parses a line without flags, as most lines are, in a fraction of the time that clap needs.
/// `None` leaves the line to clap, which also reports any error.
fn parse_without_flags(words: &[Vec<u8>]) -> Option<Request> {
    let (name, arguments) = words.split_first()?;
    let has_flags = arguments
        .iter()
        .any(|word| word.starts_with(b"-") || is_flag_with_typographic_dash(word));
    if !matches!(arguments.len(), 1 | 2) || has_flags {
        return None;
    }

    let key = Bytes::copy_from_slice(&arguments[0]);
    let second_argument = arguments.get(1).map(|word| Bytes::copy_from_slice(word));
    Some(match &name[..] {
        b"get" => Request::RequestRange(RangeRequest {
            key,
            range_end: second_argument.unwrap_or_default(),
            ..Default::default()
        }),
        b"put" => Request::RequestPut(PutRequest {
            key,
            value: second_argument?,
            ..Default::default()
        }),
        b"del" if second_argument.is_none() => Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            ..Default::default()
        }),
        _ => return None,
    })
}

/// The first paragraph of a clap error on one line, without the usage text.
fn summarize_clap_error(error: &clap::Error) -> String {
    let text = error.to_string();
    let paragraph = text.split("\n\n").next().unwrap_or_default();
    let paragraph = paragraph.strip_prefix("error: ").unwrap_or(paragraph);

    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            format!(
                "{}, expected get, put or del",
                paragraph.replacen("subcommand", "request", 1)
            )
        }
        ErrorKind::UnknownArgument => {
            format!(
                "{paragraph}; a key or value needs quotes if it has spaces, and -- before it if it begins with -"
            )
        }
        _ => paragraph
            .lines()
            .map(str::trim)
            .collect::<Vec<_>>()
            .join(" "),
    }
}
