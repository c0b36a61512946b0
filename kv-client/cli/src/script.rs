//! Parses the text of a transaction: compares, success requests and failure requests, each part ended by an
//! empty line.
//!
//! The syntax is that of etcdctl. Requests are parsed with the same clap arguments as the commands, so that
//! all flags that make sense in a transaction work. Errors contain the line number.

use std::ffi::OsString;
use std::io::{self, BufRead, Write};
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use clap::Parser;
use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

use super::{
    key_args::{DelArgs, PutArgs, RangeArgs},
    output::RangeView,
    values::parse_lease,
};

/// The longest text of a transaction, in bytes: far more than any server accepts.
const SCRIPT_BYTES_MAX: usize = 64 << 20;

/// A transaction, and how to print the responses of its ranges.
#[derive(Clone, Debug, Default)]
pub(super) struct Script {
    pub(super) request: TxnRequest,
    pub(super) success_views: Vec<RangeView>,
    pub(super) failure_views: Vec<RangeView>,
}

/// Why a transaction cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScriptError {
    /// The prompt cannot be written.
    #[error(transparent)]
    Prompt(io::Error),
    /// A line is invalid or cannot be read.
    #[error("line {number}: {error}")]
    Line { number: usize, error: LineError },
}

/// What is wrong with a line of a transaction.
#[derive(Debug, thiserror::Error)]
pub(super) enum LineError {
    #[error(transparent)]
    Unreadable(io::Error),
    #[error("the transaction is longer than {SCRIPT_BYTES_MAX} bytes")]
    TooLong,
    #[error("text after the failure requests; a transaction has three parts")]
    FourthPart,
    #[error(r#"expected a compare such as mod("key") > "0""#)]
    NotACompare,
    #[error("unknown operator {0:?}, use one of = != > <")]
    UnknownOperator(String),
    #[error("unexpected text after the compare: {0:?}")]
    AfterCompare(String),
    #[error("{target} must be compared with a number, not with {text:?}")]
    NotANumber { target: String, text: String },
    #[error("unknown compare {0:?}, use version, create, mod, value or lease")]
    UnknownTarget(String),
    /// The message of the value parser for lease IDs.
    #[error("{0}")]
    Lease(String),
    #[error("{}", clap_message(.0))]
    Request(clap::Error),
    #[error("put needs a value in a transaction")]
    NoValue,
    #[error("the quote {0} is not closed")]
    OpenQuote(char),
    #[error("the text ends after a backslash")]
    OpenEscape,
    #[error("\\x{0} is not two hex digits")]
    NotHex(String),
    #[error("unknown escape \\{0}, use one of \\\" \\\\ \\n \\t \\r \\xHH")]
    UnknownEscape(char),
}

/// Reads a transaction, and asks for each part on `prompt` if there is one.
pub(super) fn read(input: impl BufRead, prompt: Option<&mut dyn Write>) -> Result<Script, ScriptError> {
    let mut lines = Lines {
        input,
        prompt,
        number: 0,
        bytes: 0,
    };
    let mut script = Script::default();
    lines.ask("compares:")?;
    while let Some(line) = lines.next_of_part()? {
        script.request.compare.push(lines.locate(compare(&line))?);
    }
    lines.ask("success requests (get, put, del):")?;
    while let Some(line) = lines.next_of_part()? {
        let (request, view) = lines.locate(request(&line))?;
        script.request.success.push(request);
        script.success_views.push(view);
    }
    lines.ask("failure requests (get, put, del):")?;
    while let Some(line) = lines.next_of_part()? {
        let (request, view) = lines.locate(request(&line))?;
        script.request.failure.push(request);
        script.failure_views.push(view);
    }
    lines.expect_end()?;
    Ok(script)
}

struct Lines<'a, R> {
    input: R,
    prompt: Option<&'a mut dyn Write>,
    /// The number of the last line read, starting with 1.
    number: usize,
    bytes: usize,
}

impl<R: BufRead> Lines<'_, R> {
    fn ask(&mut self, question: &str) -> Result<(), ScriptError> {
        let Some(prompt) = &mut self.prompt else {
            return Ok(());
        };
        writeln!(prompt, "{question}")
            .and_then(|()| prompt.flush())
            .map_err(ScriptError::Prompt)
    }

    /// The next line without surrounding whitespace, or `None` at the end of the text.
    fn next(&mut self) -> Result<Option<String>, ScriptError> {
        let mut line = String::new();
        self.number += 1;
        let read = self.input.read_line(&mut line);
        self.bytes += self.locate(read.map_err(LineError::Unreadable))?;
        if self.bytes > SCRIPT_BYTES_MAX {
            return self.locate(Err(LineError::TooLong));
        }
        if line.is_empty() {
            Ok(None)
        } else {
            Ok(Some(line.trim().to_owned()))
        }
    }

    /// The next line of this part, or `None` at the empty line that ends it.
    fn next_of_part(&mut self) -> Result<Option<String>, ScriptError> {
        Ok(self.next()?.filter(|line| !line.is_empty()))
    }

    /// Checks that only empty lines follow, except at a terminal, where the transaction is complete.
    fn expect_end(&mut self) -> Result<(), ScriptError> {
        if self.prompt.is_some() {
            return Ok(());
        }
        while let Some(line) = self.next()? {
            if !line.is_empty() {
                return self.locate(Err(LineError::FourthPart));
            }
        }
        Ok(())
    }

    fn locate<T>(&self, result: Result<T, LineError>) -> Result<T, ScriptError> {
        result.map_err(|error| ScriptError::Line {
            number: self.number,
            error,
        })
    }
}

/// Reads `mod("key") > "0"`.
fn compare(line: &str) -> Result<Compare, LineError> {
    let (target, rest) = line.split_once('(').ok_or(LineError::NotACompare)?;
    let (key, rest) = word(rest.trim_start(), |c| c == ')' || c.is_whitespace())?;
    let rest = rest
        .trim_start()
        .strip_prefix(')')
        .ok_or(LineError::NotACompare)?
        .trim_start();
    let operator_end = rest.find(|c| !"=!<>".contains(c)).ok_or(LineError::NotACompare)?;
    let (operator, rest) = rest.split_at(operator_end);
    let result = match operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        "" => return Err(LineError::NotACompare),
        other => return Err(LineError::UnknownOperator(other.to_owned())),
    };
    let rest = rest.trim_start();
    if rest.is_empty() {
        return Err(LineError::NotACompare);
    }
    let (value, rest) = word(rest, char::is_whitespace)?;
    if !rest.trim().is_empty() {
        return Err(LineError::AfterCompare(rest.trim().to_owned()));
    }
    let (target, union) = operand(target.trim(), value)?;
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(union),
    })
}

/// What to compare, by etcdctl's names, and the value to compare it with.
fn operand(target: &str, value: Vec<u8>) -> Result<(CompareTarget, TargetUnion), LineError> {
    if matches!(target, "val" | "value") {
        return Ok((CompareTarget::Value, TargetUnion::Value(value.into())));
    }
    let text = String::from_utf8_lossy(&value).into_owned();
    let number = || {
        text.parse::<i64>().map_err(|_| LineError::NotANumber {
            target: target.to_owned(),
            text: text.clone(),
        })
    };
    Ok(match target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "lease" => (
            CompareTarget::Lease,
            TargetUnion::Lease(parse_lease(&text).map_err(LineError::Lease)?),
        ),
        other => return Err(LineError::UnknownTarget(other.to_owned())),
    })
}

/// A request in a transaction, with the flags of the command of the same name.
#[derive(Parser)]
#[command(
    no_binary_name = true,
    disable_help_flag = true,
    disable_help_subcommand = true
)]
enum RequestLine {
    Get(RangeArgs),
    Put(PutArgs),
    Del(DelArgs),
}

/// Reads a request such as `put key "a value"`.
fn request(line: &str) -> Result<(RequestOp, RangeView), LineError> {
    let words = words(line)?.into_iter().map(OsString::from_vec);
    let parsed = RequestLine::try_parse_from(words).map_err(LineError::Request)?;
    let mut view = RangeView::default();
    let request = match parsed {
        RequestLine::Get(args) => {
            view = RangeView {
                keys_only: args.keys_only,
                count_only: args.count_only,
            };
            Request::RequestRange(args.request())
        }
        RequestLine::Put(args) => {
            let value = match &args.value {
                Some(value) => value.clone(),
                None if args.ignore_value => Bytes::new(),
                None => return Err(LineError::NoValue),
            };
            Request::RequestPut(args.request(value))
        }
        RequestLine::Del(args) => Request::RequestDeleteRange(args.request()),
    };
    Ok((
        RequestOp {
            request: Some(request),
        },
        view,
    ))
}

/// The first paragraph of a clap error on one line, without the usage text.
fn clap_message(error: &clap::Error) -> String {
    let text = error.to_string();
    let first = text.split("\n\n").next().unwrap_or_default();
    let first = first.strip_prefix("error: ").unwrap_or(first);
    if error.kind() == clap::error::ErrorKind::InvalidSubcommand {
        return format!("{first}, expected get, put or del").replace("subcommand", "request");
    }
    first.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Splits a line at whitespace, except within quotes.
fn words(line: &str) -> Result<Vec<Vec<u8>>, LineError> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() {
        let (next, after) = word(rest, char::is_whitespace)?;
        words.push(next);
        rest = after.trim_start();
    }
    Ok(words)
}

/// Returns the first word, which ends at `is_end` outside quotes, and the rest of the text. A backslash
/// escapes as in Go within double quotes, and has no effect within single quotes.
fn word(text: &str, is_end: impl Fn(char) -> bool) -> Result<(Vec<u8>, &str), LineError> {
    let mut word = Vec::new();
    let mut quote = None;
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match (quote, c) {
            (None, '"' | '\'') => quote = Some(c),
            (None, c) if is_end(c) => return Ok((word, &text[at..])),
            (Some(open), c) if c == open => quote = None,
            (Some('"'), '\\') => word.extend(escape(&mut chars)?),
            (_, c) => word.extend(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    match quote {
        Some(open) => Err(LineError::OpenQuote(open)),
        None => Ok((word, "")),
    }
}

/// Parses the characters after a backslash.
fn escape(chars: &mut std::str::CharIndices<'_>) -> Result<Vec<u8>, LineError> {
    let mut next = || chars.next().map(|(_, c)| c).ok_or(LineError::OpenEscape);
    Ok(match next()? {
        c @ ('"' | '\\' | '\'') => vec![c as u8],
        'n' => vec![b'\n'],
        't' => vec![b'\t'],
        'r' => vec![b'\r'],
        'x' => {
            let digits: String = [next()?, next()?].iter().collect();
            let byte = u8::from_str_radix(&digits, 16).map_err(|_| LineError::NotHex(digits))?;
            vec![byte]
        }
        other => return Err(LineError::UnknownEscape(other)),
    })
}

#[cfg(test)]
#[path = "script_tests.rs"]
mod tests;
