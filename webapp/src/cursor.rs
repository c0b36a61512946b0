//! The cursors for paging through the list.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_names::Position;

/// Identifies a page of the list. For clients, it is opaque text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cursor {
    /// The entries older than this one.
    OlderThan(Position),
    /// The entries newer than this one, starting with the nearest.
    NewerThan(Position),
}

/// The text is not a cursor from this app.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not a cursor of this list; start again without one")]
pub(crate) struct BadCursor;

impl Cursor {
    const OLDER_TAG: u8 = b'o';
    const NEWER_TAG: u8 = b'n';
    /// One byte for the direction, 8 for the time, and 16 for the id.
    const ENCODED_BYTES: usize = 25;

    /// Encodes the cursor as text that needs no escaping in a URL.
    pub(crate) fn encode(self) -> String {
        let (direction, position) = match self {
            Cursor::OlderThan(position) => (Cursor::OLDER_TAG, position),
            Cursor::NewerThan(position) => (Cursor::NEWER_TAG, position),
        };

        let mut bytes = [0; Cursor::ENCODED_BYTES];
        bytes[0] = direction;
        bytes[1..9].copy_from_slice(&position.unix_ms.to_be_bytes());
        bytes[9..].copy_from_slice(&position.id.to_be_bytes());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes the result of [`Cursor::encode`].
    ///
    /// # Errors
    /// [`BadCursor`] for anything else.
    pub(crate) fn decode(text: &str) -> Result<Cursor, BadCursor> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| BadCursor)?;
        let bytes: [u8; Cursor::ENCODED_BYTES] = bytes.try_into().map_err(|_| BadCursor)?;

        let mut unix_ms = [0; 8];
        let mut id = [0; 16];
        unix_ms.copy_from_slice(&bytes[1..9]);
        id.copy_from_slice(&bytes[9..]);
        let position = Position {
            unix_ms: u64::from_be_bytes(unix_ms),
            id: u128::from_be_bytes(id),
        };

        match bytes[0] {
            Cursor::OLDER_TAG => Ok(Cursor::OlderThan(position)),
            Cursor::NEWER_TAG => Ok(Cursor::NewerThan(position)),
            _ => Err(BadCursor),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn malformed_cursors_are_rejected() {
        let good = Cursor::OlderThan(Position { unix_ms: 1, id: 2 }).encode();
        let longer = format!("{good}AAAA");
        for text in [
            "",
            "x",
            "../../etc/passwd",
            "\u{0}",
            &good[1..],
            longer.as_str(),
            // The leading `b` encodes part of the direction byte, which this makes invalid.
            &good.replace('b', "a"),
        ] {
            assert_eq!(Cursor::decode(text), Err(BadCursor), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn cursors_read_back(unix_ms in any::<u64>(), id in any::<u128>()) {
            let position = Position { unix_ms, id };
            for cursor in [Cursor::OlderThan(position), Cursor::NewerThan(position)] {
                prop_assert_eq!(Cursor::decode(&cursor.encode()), Ok(cursor));
            }
        }

        #[test]
        fn decoding_never_panics(text in any::<String>()) {
            let _ = Cursor::decode(&text);
        }
    }
}
