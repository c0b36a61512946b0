//! Reads the text of a transaction: compares, success requests and failure requests, each part
//! ended by an empty line.
//!
//! The grammar is that of etcdctl: a script results in the same request as there, unless etcdctl
//! would silently drop or split some of its text. Errors contain the line number.

mod compare;
mod request;

use std::io::{self, Write};

use kv_proto::etcdserverpb::TxnRequest;

use super::{
    exit::Failure,
    lines::{INPUT_BYTES_MAX, LineSource},
    output::RangeView,
    words::{self, WordError},
};
use request::RequestParser;

/// The most lines of a transaction. By default, servers accept 128 in each part.
const LINES_MAX: usize = 1_000_000;
/// The most characters of a message, which may quote a word of any length.
const MESSAGE_CHARS_MAX: usize = 300;

/// A transaction, and how to print the responses of its ranges.
#[derive(Clone, Debug, Default)]
pub(super) struct TxnScript {
    pub(super) request: TxnRequest,
    /// The output options, such as `--keys-only`, of each request in the branch.
    pub(super) success_views: Vec<RangeView>,
    pub(super) failure_views: Vec<RangeView>,
    /// The refusal of the first `del` that lacks the `--range` or `--yes` that its keys need.
    pub(super) unconfirmed_deletion: Option<Failure>,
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
        /// See [`words::suspicious_char_note`].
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
    TextAfterLastPart,
    #[error(transparent)]
    Word(#[from] WordError),
    #[error(r#"expected a compare such as mod("key") > "0""#)]
    NotACompare,
    #[error("unknown operator {0:?}, use one of = != > <")]
    UnknownOperator(String),
    #[error("unexpected text after the compare: {0:?}")]
    TextAfterCompare(String),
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
    SpaceInInnerQuotes,
}

impl LineError {
    /// `line` is only searched for suspicious characters to mention, so it may be empty.
    fn at_line(self, number: usize, line: &str) -> ScriptError {
        ScriptError::Line {
            number,
            error: self,
            note: words::suspicious_char_note(line),
        }
    }
}

#[derive(Clone, Copy)]
enum TxnPart {
    Compares,
    Success,
    Failure,
}

/// The parts in input order, each with its interactive prompt.
const PARTS: [(TxnPart, &str); 3] = [
    (TxnPart::Compares, "compares:"),
    (TxnPart::Success, "success requests (get, put, del):"),
    (TxnPart::Failure, "failure requests (get, put, del):"),
];

/// Reads a transaction, and asks for each part on `prompt` if there is one.
pub(super) fn read(
    lines: &mut dyn LineSource,
    mut prompt: Option<&mut dyn Write>,
) -> Result<TxnScript, ScriptError> {
    let mut input = LineReader {
        lines,
        line_number: 0,
        bytes_read: 0,
        has_lines: false,
    };
    let mut script = TxnScript::default();
    let mut request_parser = RequestParser::new();
    let mut add_line = |part: TxnPart, number: usize, line: String| {
        let added = script.add_line(part, line.trim(), &mut request_parser);
        added.map_err(|error| error.at_line(number, &line))
    };

    // With a prompt, each line is parsed at once, so that the user sees an error right away.
    // Otherwise all lines are read first, so that too long an input is refused without parsing it.
    let mut unparsed = Vec::new();
    for (part, question) in PARTS {
        if let Some(prompt) = &mut prompt {
            let prompted = writeln!(prompt, "{question}").and_then(|()| prompt.flush());
            prompted.map_err(ScriptError::Prompt)?;
        }
        while let Some(line) = input.next_line()?.filter(|line| !line.trim().is_empty()) {
            match prompt {
                Some(_) => add_line(part, input.line_number, line)?,
                None => unparsed.push((part, input.line_number, line)),
            }
        }
    }

    for (part, number, line) in unparsed {
        add_line(part, number, line)?;
    }
    input.expect_end()?;

    script.unconfirmed_deletion = request_parser.unconfirmed_deletion;
    script.is_input_empty = !input.has_lines;
    Ok(script)
}

impl TxnScript {
    fn add_line(
        &mut self,
        part: TxnPart,
        line: &str,
        request_parser: &mut RequestParser,
    ) -> Result<(), LineError> {
        let (ops, views) = match part {
            TxnPart::Compares => {
                self.request.compare.push(compare::parse(line)?);
                return Ok(());
            }
            TxnPart::Success => (&mut self.request.success, &mut self.success_views),
            TxnPart::Failure => (&mut self.request.failure, &mut self.failure_views),
        };

        let (op, view) = request_parser.parse(line)?;
        ops.push(op);
        views.push(view);
        Ok(())
    }
}

/// Numbers the lines, and enforces the limits on their count and total size.
struct LineReader<'a> {
    lines: &'a mut dyn LineSource,
    /// The number of the last line read, starting with 1.
    line_number: usize,
    bytes_read: usize,
    has_lines: bool,
}

impl LineReader<'_> {
    /// The next line, or `None` at the end of the text.
    fn next_line(&mut self) -> Result<Option<String>, ScriptError> {
        self.line_number += 1;
        let with_line_number = |error: LineError| error.at_line(self.line_number, "");
        let line = self.lines.next_line().map_err(LineError::Unreadable);
        let Some(line) = line.map_err(with_line_number)? else {
            return Ok(None);
        };

        self.has_lines = true;
        self.bytes_read += line.len();
        if self.bytes_read > INPUT_BYTES_MAX {
            return Err(with_line_number(LineError::TooLong));
        }
        if self.line_number > LINES_MAX {
            return Err(with_line_number(LineError::TooManyLines));
        }

        Ok(Some(line))
    }

    /// Checks that only empty lines follow. A stray empty line moves the last requests into a
    /// fourth part, which etcdctl silently ignores.
    fn expect_end(&mut self) -> Result<(), ScriptError> {
        while !self.lines.is_finished()
            && let Some(line) = self.next_line()?
        {
            if !line.trim().is_empty() {
                return Err(LineError::TextAfterLastPart.at_line(self.line_number, ""));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
