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
    key_args::PutArgs,
    lines::{INPUT_BYTES_MAX, SharedStdin},
};

/// Linux drops the rest of a terminal's line, so a line of this length may have been cut.
const TERMINAL_LINE_BYTES: usize = 4095;
/// How often the terminal is checked for input.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Where a value comes from.
pub(super) enum ValueSource<'a> {
    Argument(Bytes),
    File(&'a Path),
    Stdin,
}

impl<'a> ValueSource<'a> {
    pub(super) fn from_args(args: &'a PutArgs) -> ValueSource<'a> {
        match (&args.write.value, args.file.as_deref()) {
            (Some(value), _) => ValueSource::Argument(value.clone()),
            _ if args.write.ignore_value => ValueSource::Argument(Bytes::new()),
            (_, Some(file)) if file != Path::new("-") => ValueSource::File(file),
            _ => ValueSource::Stdin,
        }
    }

    pub(super) async fn read(&self) -> Result<Bytes, Failure> {
        let value = match self {
            ValueSource::Argument(value) => return Ok(value.clone()),
            ValueSource::File(file) => kv_input::read(file, INPUT_BYTES_MAX),
            ValueSource::Stdin if SharedStdin::is_repl_script() => {
                return Err(Failure::usage(
                    "put needs a value in a repl script; otherwise it would read all remaining lines as the value",
                    "pass the value as an argument, in quotes if it begins with #",
                ));
            }
            ValueSource::Stdin if io::stdin().is_terminal() => read_terminal().await,
            ValueSource::Stdin => kv_input::read_from(io::stdin().lock(), INPUT_BYTES_MAX),
        };

        value.map(Bytes::from).map_err(|error| {
            Failure::usage(
                format!("cannot read the value from {self}: {error}"),
                "nothing was sent; pass the value as an argument, or name a readable file with --file",
            )
        })
    }
}

impl fmt::Display for ValueSource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ValueSource::Argument(_) => f.write_str("the command line"),
            ValueSource::File(file) => write!(f, "the file {file:?}"),
            ValueSource::Stdin => f.write_str("standard input"),
        }
    }
}

async fn read_terminal() -> io::Result<Vec<u8>> {
    errln!(
        "reading the value from the terminal; end it with Ctrl-D on a new line, or cancel with Ctrl-C"
    );

    let mut value = Vec::new();
    let mut line = vec![0; TERMINAL_LINE_BYTES];
    let mut is_too_long = false;
    // Reads to the end even if the value is too long. Otherwise the shell would run the rest as
    // commands.
    while let length @ 1.. = read_terminal_line(&mut line).await? {
        let may_be_truncated = length == TERMINAL_LINE_BYTES;
        is_too_long |= may_be_truncated || value.len() + length > INPUT_BYTES_MAX;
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

/// Reads one line, and returns its length, or 0 at the end of the input. Unlike a blocking read,
/// this can be cancelled, which is how `repl` handles Ctrl-C.
async fn read_terminal_line(line: &mut [u8]) -> io::Result<usize> {
    let stdin = io::stdin();
    loop {
        // The timeout is zero, so this never blocks.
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
