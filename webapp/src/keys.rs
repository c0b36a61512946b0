//! The keys of entries in the store, and the cursors for paging through them.
//!
//! | key | value | purpose |
//! | --- | --- | --- |
//! | `names/by-name/<comparison key>` | the entry | the name's primary key: decides whether it is registered, and by which entry |
//! | `names/by-time/<newest first>` | the entry | the order of the list |
//! | `names/by-time-asc/<oldest first>` | empty | the same, for paging backwards |
//!
//! The comparison key is a normalized form of the name, which is the same for names that count as
//! equal. All three keys are written in one transaction. Users delete and restore only the first,
//! so a row of an index can be out of date (see `list.rs`).
//!
//! There is an index for each direction because etcd reads a whole range before it sorts it in any
//! other order than by ascending key. A [`Position`] consists of the time and the random id of the
//! registration, in big-endian hexadecimal. The newest-first index inverts all bits, so the two
//! orders are exact opposites, even within a millisecond. The time comes from the web host, so
//! entries are ordered by the timestamps that users see.

use crate::name::comparison_key;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

/// Prefix of the keys that hold one entry per name.
pub const BY_NAME: &str = "names/by-name/";
/// Prefix of the index from the newest entry to the oldest.
pub(crate) const BY_TIME: &str = "names/by-time/";
/// Prefix of the index from the oldest entry to the newest.
pub(crate) const BY_TIME_ASC: &str = "names/by-time-asc/";

/// The primary key of a name, given in its display form.
pub(crate) fn name_key(display_name: &str) -> String {
    format!("{BY_NAME}{}", comparison_key(display_name))
}

/// The first key after `key`.
pub(crate) fn key_after(key: &[u8]) -> Bytes {
    let mut next = key.to_vec();
    next.push(0);
    Bytes::from(next)
}

/// The end of the range of keys with a prefix. Every prefix here ends with `/`, and the next
/// character in ASCII is `0`.
pub(crate) fn prefix_end(prefix: &str) -> String {
    let stem = prefix
        .strip_suffix('/')
        .expect("a prefix of this module ends with a slash");
    format!("{stem}0")
}

/// The position of an entry in the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// When the entry was registered: milliseconds since 1970-01-01T00:00:00Z.
    pub unix_ms: u64,
    /// The random id of the registration, which makes positions unique.
    pub id: u128,
}

impl Position {
    /// The entry's key in the index from the newest to the oldest entry.
    pub(crate) fn newest_first_key(self) -> String {
        format!("{BY_TIME}{:016x}{:032x}", !self.unix_ms, !self.id)
    }

    /// The entry's key in the index from the oldest to the newest entry.
    pub(crate) fn oldest_first_key(self) -> String {
        format!("{BY_TIME_ASC}{:016x}{:032x}", self.unix_ms, self.id)
    }

    /// Parses a key of either index. `None` if it is not valid.
    pub(crate) fn from_key(key: &[u8]) -> Option<Position> {
        let key = std::str::from_utf8(key).ok()?;
        if let Some(digits) = key.strip_prefix(BY_TIME_ASC) {
            return Position::from_hex(digits);
        }

        let inverted = Position::from_hex(key.strip_prefix(BY_TIME)?)?;
        Some(Position {
            unix_ms: !inverted.unix_ms,
            id: !inverted.id,
        })
    }

    /// Parses 16 hexadecimal digits of the time, followed by 32 of the id.
    fn from_hex(digits: &str) -> Option<Position> {
        let is_valid = digits.len() == 48
            && digits
                .bytes()
                .all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if !is_valid {
            return None;
        }

        let (unix_ms, id) = digits.split_at(16);
        Some(Position {
            unix_ms: u64::from_str_radix(unix_ms, 16).ok()?,
            id: u128::from_str_radix(id, 16).ok()?,
        })
    }
}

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
    fn prefixes_do_not_overlap() {
        let ends = [BY_NAME, BY_TIME, BY_TIME_ASC].map(|prefix| (prefix, prefix_end(prefix)));
        for (prefix, end) in &ends {
            for (other, _) in &ends {
                let inside = *other >= *prefix && *other < end.as_str();
                assert_eq!(inside, prefix == other, "{other} in {prefix}..{end}");
            }
        }
    }

    #[test]
    fn other_keys_are_not_positions() {
        for key in [
            "names/by-time/",
            "names/by-time/zz",
            "names/by-name/ada",
            "other",
        ] {
            assert_eq!(Position::from_key(key.as_bytes()), None, "{key}");
        }

        let uppercase_key = format!("{BY_TIME}{}", "A".repeat(48));
        assert_eq!(Position::from_key(uppercase_key.as_bytes()), None);
        assert_eq!(Position::from_key(b"names/by-time/\xff"), None);
    }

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

    fn any_position() -> impl Strategy<Value = Position> {
        // Includes small numbers, so that some times are equal.
        (prop_oneof![any::<u64>(), 0..3_u64], any::<u128>())
            .prop_map(|(unix_ms, id)| Position { unix_ms, id })
    }

    proptest! {
        #[test]
        fn the_indexes_sort_in_opposite_orders(a in any_position(), b in any_position()) {
            prop_assert_eq!(a.oldest_first_key().cmp(&b.oldest_first_key()), a.cmp(&b));
            prop_assert_eq!(a.newest_first_key().cmp(&b.newest_first_key()), b.cmp(&a));
        }

        #[test]
        fn keys_and_cursors_read_back(a in any_position()) {
            prop_assert_eq!(Position::from_key(a.newest_first_key().as_bytes()), Some(a));
            prop_assert_eq!(Position::from_key(a.oldest_first_key().as_bytes()), Some(a));
            for cursor in [Cursor::OlderThan(a), Cursor::NewerThan(a)] {
                prop_assert_eq!(Cursor::decode(&cursor.encode()), Ok(cursor));
            }
        }

        #[test]
        fn decoding_never_panics(text in any::<String>()) {
            let _ = Cursor::decode(&text);
        }
    }
}
