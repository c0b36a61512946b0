//! Reads the text of a transaction: compares, success requests and failure requests, each part
//! ended by an empty line.
//!
//! The grammar is that of etcdctl: a script that it reads without dropping or splitting text
//! results in the same request. Errors contain the line number.

mod compare;
mod request;

use std::io::{self, Write};

use kv_proto::etcdserverpb::{DeleteRangeRequest, TxnRequest};

use super::{
    lines::{INPUT_BYTES_MAX, LineSource},
    output::RangeView,
    words::{self, WordError},
};
use request::Requests;

/// The most lines of a transaction. By default, servers accept 128 in each part.
const LINES_MAX: usize = 1_000_000;
/// The most characters of a message, which may quote a word of any length.
const MESSAGE_CHARS_MAX: usize = 300;

/// A transaction, and how to print the responses of its ranges.
#[derive(Clone, Debug, Default)]
pub(super) struct Script {
    pub(super) request: TxnRequest,
    pub(super) success_views: Vec<RangeView>,
    pub(super) failure_views: Vec<RangeView>,
    /// The deletions of both branches that have a range end, but not `--range`.
    pub(super) implicit_ranges: Vec<DeleteRangeRequest>,
    /// Whether the input had no line at all, not even an empty one.
    pub(super) is_input_empty: bool,
}

/// Why a transaction cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScriptError {
    /// The prompt cannot be written.
    #[error(transparent)]
    Prompt(io::Error),
    /// A line is invalid or cannot be read.
    #[error("line {number}: {:.MESSAGE_CHARS_MAX$}{note}", error.to_string())]
    Line {
        number: usize,
        error: LineError,
        /// See [`words::note_on`].
        note: String,
    },
}

/// What is wrong with a line of a transaction.
#[derive(Debug, thiserror::Error)]
pub(super) enum LineError {
    #[error(transparent)]
    Unreadable(io::Error),
    #[error("the transaction is longer than the limit of {} MiB", INPUT_BYTES_MAX >> 20)]
    TooLong,
    #[error("the transaction has more than the limit of {LINES_MAX} lines")]
    TooManyLines,
    #[error("text after the failure requests; a transaction has three parts")]
    FourthPart,
    #[error(transparent)]
    Word(#[from] WordError),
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
    /// The message of the parser for requests, or for lease IDs.
    #[error("{0}")]
    Argument(String),
    #[error("put needs a value in a transaction")]
    NoValue,
    #[error(
        "quotes in the middle of a word do not protect a space, so this would be a range: quote the entire key"
    )]
    SplitQuotes,
}

impl LineError {
    fn at(self, number: usize, line: &str) -> ScriptError {
        ScriptError::Line {
            number,
            error: self,
            note: words::note_on(line),
        }
    }
}

#[derive(Clone, Copy)]
enum Part {
    Compares,
    Success,
    Failure,
}

/// The parts, and the questions for them.
const PARTS: [(Part, &str); 3] = [
    (Part::Compares, "compares:"),
    (Part::Success, "success requests (get, put, del):"),
    (Part::Failure, "failure requests (get, put, del):"),
];

/// Reads a transaction, and asks for each part on `prompt` if there is one.
pub(super) fn read(
    lines: &mut dyn LineSource,
    mut prompt: Option<&mut dyn Write>,
) -> Result<Script, ScriptError> {
    let mut input = Input {
        lines,
        number: 0,
        bytes: 0,
        has_lines: false,
    };
    let mut script = Script::default();
    let mut requests = Requests::new();
    let mut add = |(part, number, line): (Part, usize, String)| {
        let added = script.add(part, line.trim(), &mut requests);
        added.map_err(|error| error.at(number, &line))
    };
    // Unless somebody waits for each line, all are read first, so that too many are refused at
    // once.
    let mut unparsed = Vec::new();
    for (part, question) in PARTS {
        if let Some(prompt) = &mut prompt {
            let asked = writeln!(prompt, "{question}").and_then(|()| prompt.flush());
            asked.map_err(ScriptError::Prompt)?;
        }
        while let Some(line) = input.next()?.filter(|line| !line.trim().is_empty()) {
            match prompt {
                Some(_) => add((part, input.number, line))?,
                None => unparsed.push((part, input.number, line)),
            }
        }
    }
    unparsed.into_iter().try_for_each(add)?;
    input.expect_end()?;
    script.implicit_ranges = requests.implicit_ranges;
    script.is_input_empty = !input.has_lines;
    Ok(script)
}

impl Script {
    fn add(&mut self, part: Part, line: &str, requests: &mut Requests) -> Result<(), LineError> {
        let (ops, views) = match part {
            Part::Compares => {
                self.request.compare.push(compare::parse(line)?);
                return Ok(());
            }
            Part::Success => (&mut self.request.success, &mut self.success_views),
            Part::Failure => (&mut self.request.failure, &mut self.failure_views),
        };
        let (op, view) = requests.parse(line)?;
        ops.push(op);
        views.push(view);
        Ok(())
    }
}

/// Lines, counted and limited.
struct Input<'a> {
    lines: &'a mut dyn LineSource,
    /// The number of the last line read, starting with 1.
    number: usize,
    bytes: usize,
    has_lines: bool,
}

impl Input<'_> {
    /// The next line, or `None` at the end of the text.
    fn next(&mut self) -> Result<Option<String>, ScriptError> {
        self.number += 1;
        let failed = |error: LineError| error.at(self.number, "");
        let line = self.lines.next_line().map_err(LineError::Unreadable);
        let Some(line) = line.map_err(failed)? else {
            return Ok(None);
        };
        self.has_lines = true;
        self.bytes += line.len();
        if self.bytes > INPUT_BYTES_MAX {
            return Err(failed(LineError::TooLong));
        }
        if self.number > LINES_MAX {
            return Err(failed(LineError::TooManyLines));
        }
        Ok(Some(line))
    }

    /// Checks that only empty lines follow. One empty line too many shifts all parts, and etcdctl
    /// then drops the last one.
    fn expect_end(&mut self) -> Result<(), ScriptError> {
        while !self.lines.is_finished()
            && let Some(line) = self.next()?
        {
            if !line.trim().is_empty() {
                return Err(LineError::FourthPart.at(self.number, ""));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
