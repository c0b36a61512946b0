//! Reads the value of a `put`. Its bytes are never changed.

use std::fmt;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use kv_process::errln;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::{
    exit::Failure,
    key_args::{PutArgs, PutExtra},
    lines::{INPUT_BYTES_MAX, SharedStdin},
};

/// Linux drops the rest of a terminal's line, so a line of this length may have been cut.
const CUT_LINE_BYTES: usize = 4095;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Where a value comes from.
pub(super) enum Source<'a> {
    Argument(Bytes),
    File(&'a Path),
    Stdin,
}

impl<'a> Source<'a> {
    pub(super) fn of(args: &PutArgs, extra: &'a PutExtra) -> Source<'a> {
        match (&args.value, extra.file.as_deref()) {
            (Some(value), _) => Source::Argument(value.clone()),
            _ if args.ignore_value => Source::Argument(Bytes::new()),
            (_, Some(file)) if file != Path::new("-") => Source::File(file),
            _ => Source::Stdin,
        }
    }

    pub(super) async fn read(&self) -> Result<Bytes, Failure> {
        let value = match self {
            Source::Argument(value) => return Ok(value.clone()),
            Source::File(file) => kv_input::read(file, INPUT_BYTES_MAX),
            Source::Stdin if SharedStdin::has_commands() => {
                return Err(Failure::usage(
                    "put needs a value in a repl script; otherwise it would read all remaining lines as the value",
                    "pass the value as an argument, in quotes if it begins with #",
                ));
            }
            Source::Stdin if io::stdin().is_terminal() => read_terminal().await,
            Source::Stdin => kv_input::read_from(io::stdin().lock(), INPUT_BYTES_MAX),
        };

        value.map(Bytes::from).map_err(|error| {
            Failure::usage(
                format!("cannot read the value from {self}: {error}"),
                "nothing was sent; pass the value as an argument, or name a readable file with --file",
            )
        })
    }
}

impl fmt::Display for Source<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Argument(_) => f.write_str("the command line"),
            Source::File(file) => write!(f, "the file {file:?}"),
            Source::Stdin => f.write_str("standard input"),
        }
    }
}

async fn read_terminal() -> io::Result<Vec<u8>> {
    errln!(
        "reading the value from the terminal; end it with Ctrl-D on a new line, or cancel with Ctrl-C"
    );

    let mut value = Vec::new();
    let mut line = vec![0; CUT_LINE_BYTES];
    let mut is_too_long = false;
    // Reads to the end even if the value is too long. Otherwise the shell would run the rest as
    // commands.
    while let length @ 1.. = read_typed(&mut line).await? {
        is_too_long |= length == CUT_LINE_BYTES || value.len() + length > INPUT_BYTES_MAX;
        if !is_too_long {
            value.extend_from_slice(&line[..length]);
        }
    }

    if is_too_long {
        return Err(io::Error::other(
            "it is too long for a terminal, which cuts lines at 4 KiB",
        ));
    }
    Ok(value)
}

/// Unlike a blocking read, this can be cancelled, which is how `repl` handles Ctrl-C.
async fn read_typed(line: &mut [u8]) -> io::Result<usize> {
    let stdin = io::stdin();
    loop {
        let ready = poll(
            &mut [PollFd::new(&stdin, PollFlags::IN)],
            Some(&Timespec::default()),
        );
        match ready {
            Ok(0) | Err(Errno::INTR) => tokio::time::sleep(POLL_INTERVAL).await,
            _ => return Ok(rustix::io::read(&stdin, line)?),
        }
    }
}
