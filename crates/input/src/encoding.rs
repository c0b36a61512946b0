//! The encodings in which editors and Windows PowerShell save text.

use std::io::{self, ErrorKind};

pub(crate) const BYTE_ORDER_MARK: char = '\u{feff}';

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl Encoding {
    /// The encoding of a text that begins with these bytes. One byte is enough, because those of
    /// UTF-16's byte order mark never occur in UTF-8.
    pub(crate) fn detect(start: &[u8]) -> Encoding {
        match start {
            [0xff] | [0xff, 0xfe, ..] => Encoding::Utf16Le,
            [0xfe] | [0xfe, 0xff, ..] => Encoding::Utf16Be,
            _ => Encoding::Utf8,
        }
    }

    /// The bytes of an ASCII character.
    pub(crate) fn encode_ascii(self, ascii: u8) -> Vec<u8> {
        match self {
            Encoding::Utf8 => vec![ascii],
            Encoding::Utf16Le => vec![ascii, 0],
            Encoding::Utf16Be => vec![0, ascii],
        }
    }

    /// Decodes bytes, and removes a byte order mark at their start. `None` if any are invalid.
    pub(crate) fn decode(self, bytes: &[u8]) -> Option<String> {
        let mut text = match self {
            Encoding::Utf8 => str::from_utf8(bytes).ok()?.to_owned(),
            Encoding::Utf16Le => String::from_utf16le(bytes).ok()?,
            Encoding::Utf16Be => String::from_utf16be(bytes).ok()?,
        };

        if text.starts_with(BYTE_ORDER_MARK) {
            text.remove(0);
        }
        Some(text)
    }

    /// The error for bytes that cannot be decoded. `place` says where they are.
    pub(crate) fn error(self, place: &str) -> io::Error {
        match self {
            Encoding::Utf8 => encoding_error(&format!("{place} is not UTF-8")),
            _ => encoding_error("it begins as UTF-16 but does not continue so"),
        }
    }
}

pub(crate) fn encoding_error(cause: &str) -> io::Error {
    let message = format!("{cause}: save the text as UTF-8");
    io::Error::new(ErrorKind::InvalidData, message)
}
