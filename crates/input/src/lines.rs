//! Reads text line by line.
//!
//! A read never waits for more than the requested line, because the program that writes the input
//! may be waiting for the response. `encoding_rs_io` does not fit: it waits for three bytes at the
//! start, and replaces invalid ones.

use std::io::{self, BufRead, Read};

use crate::{
    encoding::{Encoding, encoding_error},
    too_large_error,
};

/// Decodes the lines of one input, in the encodings of [`decode`](crate::decode).
#[derive(Debug, Default)]
pub struct LineDecoder {
    /// `None` before the first line.
    encoding: Option<Encoding>,
}

impl LineDecoder {
    /// For an input of which nothing has been read.
    #[must_use]
    pub const fn new() -> LineDecoder {
        LineDecoder { encoding: None }
    }

    /// Reads the next line, and removes its LF or CRLF. `None` at the end of the input. Any line
    /// may begin with a byte order mark, because a script may be a concatenation of files.
    ///
    /// # Errors
    /// [`io::ErrorKind::FileTooLarge`] as soon as the line is longer than `bytes_max`,
    /// [`io::ErrorKind::InvalidData`] for another encoding, and those of the reader.
    pub fn read_line(
        &mut self,
        input: &mut impl BufRead,
        bytes_max: usize,
    ) -> io::Result<Option<String>> {
        let is_first_line = self.encoding.is_none();
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None => *self.encoding.insert(Encoding::detect(input.fill_buf()?)),
        };
        let Some(bytes) = read_encoded_line(input, encoding, bytes_max)? else {
            return Ok(None);
        };

        // The input may have shown only the first byte of what looked like a byte order mark.
        if is_first_line && Encoding::detect(&bytes) != encoding {
            return Err(Encoding::Utf8.error("it"));
        }
        let line = encoding.decode(&bytes);
        let line = line.ok_or_else(|| encoding.error("it"))?;

        // In UTF-16, one of the two bytes of an ASCII character is NUL. A valid line can contain
        // NUL only in a value, and never begins with a value.
        if line.bytes().take(2).any(|byte| byte == 0) {
            return Err(encoding_error(
                "it is binary, or UTF-16 without a byte order mark",
            ));
        }
        Ok(Some(line))
    }
}

/// The bytes of the next line, without its end.
fn read_encoded_line(
    input: &mut impl BufRead,
    encoding: Encoding,
    bytes_max: usize,
) -> io::Result<Option<Vec<u8>>> {
    let [carriage_return, newline] = b"\r\n".map(|ascii| encoding.encode_ascii(ascii));
    let unit_bytes = newline.len();
    let mut input = input.take(bytes_max.saturating_add(2 * unit_bytes) as u64);

    // In UTF-16, the byte of a newline also occurs in other characters. So after each such byte,
    // complete its unit, and check whether all of that is a newline.
    let mut bytes = Vec::new();
    while !bytes.ends_with(&newline) && input.read_until(b'\n', &mut bytes)? > 0 {
        let missing_bytes = (bytes.len() % unit_bytes) as u64;
        input.by_ref().take(missing_bytes).read_to_end(&mut bytes)?;
    }
    if bytes.is_empty() {
        return Ok(None);
    }

    if let Some(line) = bytes.strip_suffix(&*newline) {
        let length = line.strip_suffix(&*carriage_return).unwrap_or(line).len();
        bytes.truncate(length);
    }
    if bytes.len() > bytes_max {
        return Err(too_large_error("a line is longer", bytes_max));
    }
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use proptest::prelude::*;

    use super::*;

    const LINE_BYTES_MAX: usize = 100;

    /// All lines, from a reader that returns `chunk_bytes` bytes at a time.
    fn read_lines(bytes: impl Read, chunk_bytes: usize) -> io::Result<Vec<String>> {
        let mut input = BufReader::with_capacity(chunk_bytes, bytes);
        let mut decoder = LineDecoder::new();
        std::iter::from_fn(|| decoder.read_line(&mut input, LINE_BYTES_MAX).transpose()).collect()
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
            (b"\xffa\n\0", "not UTF-8"),
            (b"p\0u\0t\0", "UTF-16 without a byte order mark"),
            (b"\n\0p\0u\0t\0", "UTF-16 without a byte order mark"),
            (b"\xff\xfep\0u", "begins as UTF-16"),
            (b"\xff\xfe\0\xd8\n\0", "begins as UTF-16"),
        ] {
            for chunk_bytes in [1, 64] {
                let error = read_lines(bytes, chunk_bytes).unwrap_err().to_string();
                assert!(error.contains(cause), "{bytes:?}: {error}");
            }
        }
    }

    #[test]
    fn endless_line_is_rejected_at_the_limit() {
        for start in [&b""[..], b"\xff\xfe"] {
            let error = read_lines(start.chain(io::repeat(b'a')), 64).unwrap_err();
            assert_eq!(
                error.to_string(),
                "a line is longer than the limit of 100 bytes"
            );
        }
    }

    #[test]
    fn a_line_end_does_not_count_towards_the_limit() {
        let longest = "a".repeat(LINE_BYTES_MAX);
        let text = format!("{longest}\r\n\n{longest}\nab\r");
        let lines = read_lines(text.as_bytes(), 64).unwrap();
        assert_eq!(lines, [&longest, "", &longest, "ab\r"]);

        assert!(read_lines(format!("{longest}a\n").as_bytes(), 64).is_err());
    }
}
