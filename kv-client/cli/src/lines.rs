//! Reads scripts line by line, as editors save them: with LF or CRLF, with a byte order mark, or in
//! UTF-16.
//!
//! A read never waits for more than the requested line, because the program that writes the input
//! may be waiting for the response.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, IsTerminal, Read};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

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
    encoding: Encoding,
}

#[cfg(any(test, feature = "fuzzing"))]
impl MemoryLines<'_> {
    pub(super) fn new(bytes: &[u8]) -> MemoryLines<'_> {
        MemoryLines {
            bytes,
            encoding: Encoding::Unknown,
        }
    }
}

/// `is_finished` is always false, because reading to the end cannot block.
#[cfg(any(test, feature = "fuzzing"))]
impl LineSource for MemoryLines<'_> {
    fn next_line(&mut self) -> io::Result<Option<String>> {
        self.encoding.read_line(&mut self.bytes)
    }

    fn is_finished(&self) -> bool {
        false
    }
}

/// Standard input when it is a terminal or a `repl` script, from which several commands may read in
/// turn.
pub(super) struct SharedStdin;

/// The encoding of [`SharedStdin`], which is detected from its first line.
static SHARED_STDIN_ENCODING: Mutex<Encoding> = Mutex::new(Encoding::Unknown);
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
}

/// `is_finished` is always true, because what follows a script belongs to the next command or has
/// not been typed yet.
impl LineSource for SharedStdin {
    fn next_line(&mut self) -> io::Result<Option<String>> {
        let mut encoding = SHARED_STDIN_ENCODING
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        encoding.read_line(&mut io::stdin().lock())
    }

    fn is_finished(&self) -> bool {
        true
    }
}

/// A file or pipe on standard input that a single command reads. It has a buffer of its own,
/// because that of [`io::Stdin`] does not tell whether it is empty.
struct ExclusiveStdin {
    reader: BufReader<File>,
    encoding: Encoding,
}

impl LineSource for ExclusiveStdin {
    fn next_line(&mut self) -> io::Result<Option<String>> {
        self.encoding.read_line(&mut self.reader)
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
        encoding: Encoding::Unknown,
    }))
}

/// The encoding of an input.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoding {
    /// Nothing has been read yet.
    Unknown,
    Utf8,
    /// With this byte order mark.
    Utf16([u8; 2]),
}

const LITTLE_ENDIAN_BOM: [u8; 2] = [0xff, 0xfe];
const BIG_ENDIAN_BOM: [u8; 2] = [0xfe, 0xff];

impl Encoding {
    fn read_line(&mut self, input: &mut impl BufRead) -> io::Result<Option<String>> {
        if *self == Encoding::Unknown {
            *self = Encoding::detect(input)?;
        }

        let line = match *self {
            Encoding::Utf16(bom) => read_utf16_line(input, bom)?,
            _ => kv_input::read_line(input, INPUT_BYTES_MAX)?
                .map(decode_utf8)
                .transpose()?,
        };

        // In UTF-16, one of the two bytes of an ASCII character is NUL. A valid line can contain
        // NUL only in a value, and never begins with a value.
        match line {
            Some(line) if line.bytes().take(2).any(|byte| byte == 0) => Err(invalid_data(
                "it is binary, or UTF-16 without a byte order mark: save the text as UTF-8",
            )),
            line => Ok(line),
        }
    }

    /// Consumes the byte order mark of UTF-16. Its bytes never occur in UTF-8.
    fn detect(input: &mut impl BufRead) -> io::Result<Encoding> {
        if !matches!(input.fill_buf()?.first(), Some(0xfe | 0xff)) {
            return Ok(Encoding::Utf8);
        }

        let mut bom = [0; 2];
        match input.read_exact(&mut bom) {
            Ok(()) if [LITTLE_ENDIAN_BOM, BIG_ENDIAN_BOM].contains(&bom) => {
                Ok(Encoding::Utf16(bom))
            }
            _ => Err(not_utf8_error()),
        }
    }
}

/// Removes a byte order mark from any line, because a script may be a concatenation of files.
fn decode_utf8(line: Vec<u8>) -> io::Result<String> {
    let mut line = String::from_utf8(line).map_err(|_| not_utf8_error())?;
    if line.starts_with('\u{feff}') {
        line.remove(0);
    }
    Ok(line)
}

fn read_utf16_line(input: &mut impl BufRead, bom: [u8; 2]) -> io::Result<Option<String>> {
    let newline = if bom == BIG_ENDIAN_BOM {
        [0, b'\n']
    } else {
        [b'\n', 0]
    };

    let mut input = input.take(INPUT_BYTES_MAX as u64);
    // `kv_input::decode` takes the byte order from the mark.
    let mut bytes = bom.to_vec();
    // The byte of a newline also occurs in other characters. So after each such byte, complete the
    // two-byte unit, and check whether all of it is a newline.
    while input.read_until(b'\n', &mut bytes)? > 0 {
        let missing_bytes_of_unit = bytes.len() as u64 % 2;
        input
            .by_ref()
            .take(missing_bytes_of_unit)
            .read_to_end(&mut bytes)?;
        if bytes.ends_with(&newline) {
            break;
        }
    }

    if input.limit() == 0 {
        let message = format!(
            "a line is longer than the limit of {} MiB",
            INPUT_BYTES_MAX >> 20
        );
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }

    let text = kv_input::decode(&bytes)?;
    Ok(text.lines().next().map(str::to_owned))
}

fn not_utf8_error() -> io::Error {
    invalid_data("it is not UTF-8: save the text as UTF-8")
}

fn invalid_data(message: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// All lines, from a reader that returns `chunk_bytes` bytes at a time.
    fn read_lines(bytes: impl Read, chunk_bytes: usize) -> io::Result<Vec<String>> {
        let mut input = BufReader::with_capacity(chunk_bytes, bytes);
        let mut encoding = Encoding::Unknown;
        std::iter::from_fn(|| encoding.read_line(&mut input).transpose()).collect()
    }

    proptest! {
        /// U+010A, U+0A00 and U+0A0A contain the byte of a newline in UTF-16.
        #[test]
        fn every_encoding_gives_the_same_lines(
            expected in prop::collection::vec("[a \u{e9}\u{100}\u{10a}\u{a00}\u{a0a}\u{1f980}]{0,6}", 1..5),
            end in "\r?\n",
            chunk_bytes in 1..9_usize,
        ) {
            let text = expected.join(&end) + &end;
            let with_bom = format!("\u{feff}{text}");
            let utf16_le: Vec<u8> = with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let utf16_be: Vec<u8> = with_bom.encode_utf16().flat_map(u16::to_be_bytes).collect();

            for bytes in [text.as_bytes(), with_bom.as_bytes(), &utf16_le, &utf16_be] {
                prop_assert_eq!(&read_lines(bytes, chunk_bytes).unwrap(), &expected);
            }
        }
    }

    #[test]
    fn unsupported_encoding_error_names_the_cause() {
        for (bytes, cause) in [
            (&b"put caf\xe9 1\n"[..], "not UTF-8"),
            (b"\xffa\n", "not UTF-8"),
            (b"p\0u\0t\0", "UTF-16 without a byte order mark"),
            (b"\n\0p\0u\0t\0", "UTF-16 without a byte order mark"),
            (b"\xff\xfep\0u", "begins as UTF-16"),
        ] {
            let error = read_lines(bytes, 64).unwrap_err().to_string();
            assert!(error.contains(cause), "{bytes:?}: {error}");
        }
    }

    #[test]
    fn utf16_line_over_the_limit_is_rejected() {
        let error = read_lines(LITTLE_ENDIAN_BOM.chain(io::repeat(b'a')), 1 << 16).unwrap_err();
        assert_eq!(
            error.to_string(),
            "a line is longer than the limit of 64 MiB"
        );
    }
}
