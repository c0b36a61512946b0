//! Reads user-supplied files and values, with a size limit, and decodes the text encodings that
//! common editors use.
//!
//! No error contains a part of the input, which may be a secret. Callers add the name of the file
//! or flag.

mod encoding;
mod lines;

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    path::Path,
};

use encoding::{BYTE_ORDER_MARK, Encoding};
pub use lines::LineDecoder;

/// Reads a file, which may also be a pipe or a device.
///
/// # Errors
/// [`ErrorKind::FileTooLarge`] as soon as more than `bytes_max` have been read, and those of the
/// operating system.
pub fn read(path: impl AsRef<Path>, bytes_max: usize) -> io::Result<Vec<u8>> {
    read_from(File::open(path)?, bytes_max)
}

/// Like [`read`], for standard input or any other reader.
///
/// # Errors
/// See [`read`].
pub fn read_from(input: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // One byte more than the limit shows whether the input exceeds it.
    input
        .take((bytes_max as u64).saturating_add(1))
        .read_to_end(&mut bytes)?;

    if bytes.len() > bytes_max {
        Err(too_large_error("it is larger", bytes_max))
    } else {
        Ok(bytes)
    }
}

/// Reads a text file.
///
/// # Errors
/// See [`read`] and [`decode`].
pub fn read_text(path: impl AsRef<Path>, bytes_max: usize) -> io::Result<String> {
    decode(&read(path, bytes_max)?)
}

/// Decodes UTF-8, or UTF-16 that begins with a byte order mark, as Windows PowerShell writes it.
/// The mark is removed. Line ends stay as they are: [`str::lines`] accepts LF and CRLF.
///
/// # Errors
/// [`ErrorKind::InvalidData`] for any other encoding.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let encoding = Encoding::detect(bytes);
    encoding.decode(bytes).ok_or_else(|| {
        let valid_start = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        encoding.error(&format!("line {}", valid_start.split('\n').count()))
    })
}

fn too_large_error(description: &str, bytes_max: usize) -> io::Error {
    // Use the largest unit of which the limit is a multiple.
    let limit = match bytes_max.trailing_zeros() {
        20.. => format!("{} MiB", bytes_max >> 20),
        10.. => format!("{} KiB", bytes_max >> 10),
        _ => format!("{bytes_max} bytes"),
    };

    io::Error::new(
        ErrorKind::FileTooLarge,
        format!("{description} than the limit of {limit}"),
    )
}

/// The opening and closing characters of a shell's quotes, and of the typographic quotes with which
/// word processors replace them.
const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// Strips the spaces, line ends and quotes around a value, and a `#` comment after the quotes.
/// Unlike a shell, `docker --env-file`, for example, leaves all of these in the value.
#[must_use]
pub fn trim_and_unquote(value: &str) -> &str {
    // Byte order marks and zero-width spaces are invisible, too.
    let text = value
        .trim_matches(|c: char| c.is_whitespace() || matches!(c, BYTE_ORDER_MARK | '\u{200b}'));

    for (open, close) in QUOTES {
        if let Some(quoted) = text.strip_prefix(open)
            && let Some((inside, after)) = quoted.split_once(close)
        {
            let is_comment = after.starts_with([' ', '\t']) && after.trim_start().starts_with('#');
            if after.is_empty() || is_comment {
                return trim_and_unquote(inside);
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_encoding_gives_the_same_text(text in "[a-z]\\PC*") {
            let with_bom = format!("\u{feff}{text}");
            let little_endian: Vec<u8> = with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big_endian: Vec<u8> = with_bom.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), with_bom.as_bytes(), &little_endian, &big_endian] {
                prop_assert_eq!(&decode(bytes).unwrap(), &text);
            }
        }
    }

    #[test]
    fn encoding_errors_do_not_reveal_the_input() {
        let latin1 = decode(b"a\nsecr\xe9t").unwrap_err();
        assert_eq!(
            latin1.to_string(),
            "line 2 is not UTF-8: save the text as UTF-8"
        );
        assert_eq!(
            decode(b"\xff\xfea\0b").unwrap_err().kind(),
            ErrorKind::InvalidData
        );
    }

    #[test]
    fn endless_input_is_rejected_at_the_limit() {
        assert_eq!(read_from(&[7; 1024][..], 1024).unwrap().len(), 1024);

        let file_error = read_from(io::repeat(0), 1 << 20).unwrap_err();
        assert_eq!(
            file_error.to_string(),
            "it is larger than the limit of 1 MiB"
        );
    }
}
