//! The position at which the next page of a list begins. Clients treat it as opaque; it is checked
//! when they return it.
//!
//! Layout, in URL-safe base64: version (1 byte), revision (8, big endian), length of the prefix (4,
//! big endian), prefix, start of the page, CRC32C of everything before it (4, big endian). The
//! checksum detects truncated and mixed-up cursors. It does not prevent forgery.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;

const VERSION: u8 = 1;

/// A position in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The revision that all pages show. It is 1 or more in an encoded cursor. Before the first
    /// page is read, it can be 0 for the current revision.
    pub(super) revision: i64,
    /// The prefix of the list.
    pub(super) prefix: Bytes,
    /// Where the page begins. Starts with the prefix and is not empty.
    pub(super) start: Bytes,
}

impl Cursor {
    /// Encodes the cursor as text.
    pub(super) fn encode(&self) -> String {
        let prefix_len =
            u32::try_from(self.prefix.len()).expect("a prefix fits into a request line");
        let mut bytes = vec![VERSION];
        bytes.extend_from_slice(&self.revision.to_be_bytes());
        bytes.extend_from_slice(&prefix_len.to_be_bytes());
        bytes.extend_from_slice(&self.prefix);
        bytes.extend_from_slice(&self.start);

        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_be_bytes());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a cursor; `None` if the text is not valid output of [`Cursor::encode`].
    pub(super) fn decode(text: &str) -> Option<Cursor> {
        let bytes = Bytes::from(URL_SAFE_NO_PAD.decode(text).ok()?);
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        if crc32c::crc32c(body) != u32::from_be_bytes(*crc) {
            return None;
        }

        let (&version, rest) = body.split_first()?;
        let (revision, rest) = rest.split_first_chunk::<8>()?;
        let (prefix_len, rest) = rest.split_first_chunk::<4>()?;
        let prefix_len = usize::try_from(u32::from_be_bytes(*prefix_len)).ok()?;
        let (prefix, start) = rest.split_at_checked(prefix_len)?;

        let cursor = Cursor {
            revision: i64::from_be_bytes(*revision),
            prefix: bytes.slice_ref(prefix),
            start: bytes.slice_ref(start),
        };
        let is_valid = version == VERSION
            && cursor.revision >= 1
            && !cursor.start.is_empty()
            && cursor.start.starts_with(&cursor.prefix);
        is_valid.then_some(cursor)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn invalid_cursor_is_rejected() {
        let good = Cursor {
            revision: 7,
            prefix: "app/".into(),
            start: "app/b\0".into(),
        };
        assert_eq!(Cursor::decode(&good.encode()), Some(good.clone()));

        for bad in [
            Cursor {
                revision: 0,
                ..good.clone()
            },
            Cursor {
                revision: -1,
                ..good.clone()
            },
            Cursor {
                start: "apb".into(),
                ..good.clone()
            },
            Cursor {
                prefix: "".into(),
                start: "".into(),
                ..good.clone()
            },
        ] {
            assert_eq!(Cursor::decode(&bad.encode()), None, "{bad:?}");
        }

        for text in ["", "AAAA", "not base64!", "é"] {
            assert_eq!(Cursor::decode(text), None, "{text}");
        }
    }

    #[test]
    fn corrupt_cursor_is_rejected() {
        let text = Cursor {
            revision: 7,
            prefix: "a".into(),
            start: "ab".into(),
        }
        .encode();

        for index in 0..text.len() {
            assert_eq!(Cursor::decode(&text[..index]), None);
            let mut corrupt = text.clone();
            let replacement = if &text[index..=index] == "A" {
                "B"
            } else {
                "A"
            };
            corrupt.replace_range(index..=index, replacement);
            assert_eq!(Cursor::decode(&corrupt), None, "{corrupt}");
        }
    }

    proptest! {
        #[test]
        fn cursor_round_trips(revision in 1..i64::MAX, prefix: Vec<u8>, rest in prop::collection::vec(any::<u8>(), 1..9)) {
            let start = [prefix.as_slice(), &rest].concat();
            let cursor = Cursor { revision, prefix: prefix.into(), start: start.into() };
            prop_assert_eq!(Cursor::decode(&cursor.encode()), Some(cursor));
        }

        #[test]
        fn decoding_never_panics(bytes: Vec<u8>, text: String) {
            let _ = Cursor::decode(&text);
            let _ = Cursor::decode(&URL_SAFE_NO_PAD.encode(&bytes));
            let with_checksum = [bytes.as_slice(), &crc32c::crc32c(&bytes).to_be_bytes()].concat();
            let _ = Cursor::decode(&URL_SAFE_NO_PAD.encode(with_checksum));
        }
    }
}
