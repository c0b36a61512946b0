//! Reads scripts line by line, as editors save them: with LF or CRLF, with a byte order mark, or in
//! UTF-16.
//!
//! A read never waits for more than the requested line, because the program that writes the input
//! may be waiting for the response.

use std::fs::File;
use std::io::{self, BufReader, IsTerminal};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use kv_input::LineDecoder;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The maximum size of a line, a transaction or a value on standard input: about 40 times the
/// default limit of a request.
pub(super) const INPUT_BYTES_MAX: usize = 64 << 20;

/// How long an input that stays open must be silent to count as finished.
const IDLE_TIMEOUT: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};

/// A source of lines.
pub(super) trait LineSource {
    /// The next line without its end, or `None` at the end of the input.
    fn next_line(&mut self) -> io::Result<Option<String>>;

    /// Whether reading can stop after a complete script, because no further input belongs to it.
    fn is_finished(&self) -> bool;
}

/// The lines of bytes in memory.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) struct MemoryLines<'a> {
    bytes: &'a [u8],
    decoder: LineDecoder,
}

#[cfg(any(test, feature = "fuzzing"))]
impl MemoryLines<'_> {
    pub(super) fn new(bytes: &[u8]) -> MemoryLines<'_> {
        MemoryLines {
            bytes,
            decoder: LineDecoder::new(),
        }
    }
}

/// `is_finished` is always false, because reading to the end cannot block.
#[cfg(any(test, feature = "fuzzing"))]
impl LineSource for MemoryLines<'_> {
    fn next_line(&mut self) -> io::Result<Option<String>> {
        self.decoder.read_line(&mut self.bytes, INPUT_BYTES_MAX)
    }

    fn is_finished(&self) -> bool {
        false
    }
}

/// Standard input when it is a terminal or a `repl` script, from which several commands may read in
/// turn.
pub(super) struct SharedStdin;

/// Remembers the encoding of [`SharedStdin`], which only its first line shows.
static SHARED_STDIN_DECODER: Mutex<LineDecoder> = Mutex::new(LineDecoder::new());
/// Whether `repl` runs the lines of a file or pipe.
static IS_REPL_SCRIPT: AtomicBool = AtomicBool::new(false);

impl SharedStdin {
    /// Records that standard input is a script of commands, and returns its reader.
    pub(super) fn mark_as_repl_script() -> SharedStdin {
        IS_REPL_SCRIPT.store(true, Ordering::Relaxed);
        SharedStdin
    }

    /// Whether the rest of standard input consists of further commands.
    pub(super) fn is_repl_script() -> bool {
        IS_REPL_SCRIPT.load(Ordering::Relaxed)
    }

    /// Like [`LineSource::next_line`], with another limit.
    pub(super) fn read_line(bytes_max: usize) -> io::Result<Option<String>> {
        let mut decoder = SHARED_STDIN_DECODER
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        decoder.read_line(&mut io::stdin().lock(), bytes_max)
    }
}

/// `is_finished` is always true, because what follows a script belongs to the next command or has
/// not been typed yet.
impl LineSource for SharedStdin {
    fn next_line(&mut self) -> io::Result<Option<String>> {
        SharedStdin::read_line(INPUT_BYTES_MAX)
    }

    fn is_finished(&self) -> bool {
        true
    }
}

/// A file or pipe on standard input that a single command reads. It has a buffer of its own,
/// because that of [`io::Stdin`] does not tell whether it is empty.
struct ExclusiveStdin {
    reader: BufReader<File>,
    decoder: LineDecoder,
}

impl LineSource for ExclusiveStdin {
    fn next_line(&mut self) -> io::Result<Option<String>> {
        self.decoder.read_line(&mut self.reader, INPUT_BYTES_MAX)
    }

    /// Whether no input arrives within [`IDLE_TIMEOUT`]. Programs that run etcdctl may keep its
    /// input open while they wait for the response.
    fn is_finished(&self) -> bool {
        let mut input = [PollFd::new(self.reader.get_ref(), PollFlags::IN)];
        // `poll` returns the number of ready descriptors, which is 0 after a timeout.
        self.reader.buffer().is_empty() && poll(&mut input, Some(&IDLE_TIMEOUT)) == Ok(0)
    }
}

/// The lines of standard input, for a command that reads one script.
pub(super) fn open_stdin() -> io::Result<Box<dyn LineSource>> {
    if io::stdin().is_terminal() || SharedStdin::is_repl_script() {
        return Ok(Box::new(SharedStdin));
    }
    let file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    Ok(Box::new(ExclusiveStdin {
        reader: BufReader::new(file),
        decoder: LineDecoder::new(),
    }))
}
