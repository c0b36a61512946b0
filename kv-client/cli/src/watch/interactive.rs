//! `watch -i`: starts a watch for each line of standard input.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::pin::pin;

use clap::{Args, FromArgMatches};
use futures::stream::{self, FuturesUnordered};
use futures::{Stream, StreamExt};
use kv_process::{errln, output};
use tokio::sync::watch;

use super::WatchArgs;
use crate::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    lines::{INPUT_BYTES_MAX, LineSource, SharedStdin},
    words::{self, WordError, shell},
};

/// The most watches at a time. In addition, the total length of their input lines is limited to
/// [`INPUT_BYTES_MAX`].
const WATCHES_MAX: usize = 10_000;

/// A line of an interactive watch.
enum InputLine {
    Watch(Box<WatchArgs>),
    Progress,
    Empty,
}

/// Why a line of an interactive watch is invalid. The messages begin with `error:`, as clap's do.
#[derive(Debug, thiserror::Error)]
enum LineError {
    #[error("error: {0}")]
    Word(#[from] WordError),
    #[error(transparent)]
    Arguments(#[from] clap::Error),
    #[error("error: expected progress, or a line such as: watch app/ --prefix")]
    UnknownCommand,
}

impl Session {
    /// Runs until the input and all watches have ended. The exit code is that of the last watch
    /// that failed.
    pub(super) async fn watch_interactively(&self) -> CommandResult {
        let mut lines = pin!(stdin_lines().fuse());
        let mut parser = parser();
        let mut running = FuturesUnordered::new();
        // The total length of the input lines whose watches are running.
        let mut running_line_bytes = 0;
        let progress_trigger = watch::Sender::new(());
        let mut exit = Exit::Ok;

        while !lines.is_done() || !running.is_empty() {
            tokio::select! {
                line = lines.next(), if !lines.is_done() => {
                    let Some(line) = line.transpose().map_err(stdin_failure)? else { continue };
                    match parse(&line, &mut parser) {
                        Ok(InputLine::Watch(args)) => {
                            let progress_requests = progress_trigger.subscribe();
                            let line_bytes = line.len();
                            running.push(async move {
                                (self.run_watch(&args, progress_requests).await, line_bytes)
                            });
                            running_line_bytes += line_bytes;
                            check_limits(running.len(), running_line_bytes)?;
                        }
                        Ok(InputLine::Progress) => drop(progress_trigger.send(())),
                        Ok(InputLine::Empty) => {}
                        // The note names a character that is invisible or easily mistaken for
                        // another, if the line has one.
                        Err(error) => errln!("{}{}", error.to_string().trim_end(), words::suspicious_char_note(&line)),
                    }
                }
                () = output::closed() => return Ok(Exit::Ok),
                Some((outcome, line_bytes)) = running.next() => {
                    running_line_bytes -= line_bytes;
                    if let Err(failure) = outcome {
                        errln!("error: {}\nhint: {}", failure.message, failure.hint);
                        exit = failure.exit;
                    }
                }
            }
        }
        Ok(exit)
    }
}

/// Each line is read on another thread, and only when the stream is polled.
fn stdin_lines() -> impl Stream<Item = io::Result<String>> {
    stream::unfold((), |()| async {
        let line = tokio::task::spawn_blocking(|| SharedStdin.next_line()).await;
        let line = line.unwrap_or_else(|error| Err(error.into()));
        Some((line.transpose()?, ()))
    })
}

fn stdin_failure(error: io::Error) -> Failure {
    Failure::usage(
        format!("standard input: {error}"),
        "enter lines such as: watch app/ --prefix",
    )
}

fn check_limits(watches: usize, bytes: usize) -> Result<(), Failure> {
    let message = if watches > WATCHES_MAX {
        format!("there are more than the limit of {WATCHES_MAX} watches")
    } else if bytes > INPUT_BYTES_MAX {
        format!(
            "the lines of all watches exceed the limit of {} MiB",
            INPUT_BYTES_MAX >> 20
        )
    } else {
        return Ok(());
    };

    Err(Failure::usage(
        message,
        "watch many keys at once with --prefix, or as a range",
    ))
}

fn parser() -> clap::Command {
    WatchArgs::augment_args(clap::Command::new("watch"))
}

/// Parses a line with etcdctl's quoting rules. If etcdctl would reject the line, or split it within
/// a key, the quoting rules of a shell are used instead.
fn parse(line: &str, parser: &mut clap::Command) -> Result<InputLine, LineError> {
    let etcdctl_result = match words::split(line, words::is_space) {
        // etcdctl would split `a"b c"` or `a\ b` into two words, where a shell sees one.
        Ok(split_line) if split_line.has_space_in_inner_quotes || line.contains("\\ ") => None,
        Ok(split_line) => Some(parse_words(split_line.words, parser)),
        Err(error) => Some(Err(error.into())),
    };
    let mut parse_as_shell = || {
        let words = shell::split(line)?
            .into_iter()
            .map(|word| word.text.into_bytes());
        parse_words(words.collect(), parser)
    };

    match etcdctl_result {
        Some(parsed) => parsed.or_else(|error| parse_as_shell().or(Err(error))),
        None => parse_as_shell(),
    }
}

fn parse_words(words: Vec<Vec<u8>>, parser: &mut clap::Command) -> Result<InputLine, LineError> {
    match words.as_slice() {
        [] => return Ok(InputLine::Empty),
        [word] if word == b"progress" => return Ok(InputLine::Progress),
        [word, ..] if word == b"watch" => {}
        _ => return Err(LineError::UnknownCommand),
    }

    let matches = parser.try_get_matches_from_mut(words.into_iter().map(OsString::from_vec))?;
    match WatchArgs::from_arg_matches(&matches)? {
        // A nested `watch -i` would compete for standard input.
        args if args.interactive => Err(LineError::UnknownCommand),
        args => Ok(InputLine::Watch(Box::new(args))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_watch_args(line: &str) -> WatchArgs {
        match parse(line, &mut parser()) {
            Ok(InputLine::Watch(args)) => *args,
            _ => panic!("no watch: {line}"),
        }
    }

    #[test]
    fn keys_are_read_as_by_etcdctl_or_else_as_by_a_shell() {
        for (word, key) in [
            (r#"{"x":"y"}"#, r#"{"x":"y"}"#),
            (r#"name="x""#, r#"name="x""#),
            ("O'Brien", "O'Brien"),
            (r"C:\new", r"C:\new"),
            ("a\u{3000}z", "a\u{3000}z"),
            (r#""caf\u00e9""#, "caf\u{e9}"),
            (r"a\ b", "a b"),
            (r#"a/"b c""#, "a/b c"),
            (r#"{"x": "y"}"#, r#"{"x": "y"}"#),
            ("a # the first key", "a"),
        ] {
            let args = parse_watch_args(&format!("watch {word}"));
            assert_eq!((args.key.unwrap(), args.range_end), (key.into(), None));
        }

        assert_eq!(
            parse_watch_args(r#"watch a --exec="echo \$X""#)
                .exec
                .unwrap(),
            "echo $X"
        );
        assert!(matches!(
            parse("# nothing", &mut parser()),
            Ok(InputLine::Empty)
        ));
    }
}
