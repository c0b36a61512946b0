//! The keys of names in the store.
//!
//! | key | value | purpose |
//! | --- | --- | --- |
//! | `names/by-name/<comparison key>` | the entry | the name's primary key: decides whether it is registered, and by which entry |
//! | `names/by-time/<newest first>` | the entry | the order of the list |
//! | `names/by-time-asc/<oldest first>` | empty | the same, for paging backwards |
//! | `names/blocked/<comparison key>` | the name | keeps the name from being registered |
//!
//! The comparison key is a normalized form of the name, which is the same for names that count as
//! equal. The first three keys are written in one transaction, and `kv-client names remove` deletes
//! them in one. A user can also delete or restore the primary key alone, so a row of an index can
//! be stale or missing.
//!
//! There is an index for each direction because etcd reads a whole range before it sorts it in any
//! other order than by ascending key. A [`Position`] consists of the time and the random id of the
//! registration, in big-endian hexadecimal. The newest-first index inverts all bits, so the two
//! orders are exact opposites, even within a millisecond. The time comes from the web host, so
//! entries are ordered by the timestamps that users see.

use crate::name::comparison_key;

/// Prefix of all keys of names.
pub const NAMES: &str = "names/";
/// Prefix of the keys that block a name. It sorts directly before [`BY_NAME`], so that one watch
/// covers both.
pub const BLOCKED: &str = "names/blocked/";
/// Prefix of the keys that hold one entry per name.
pub const BY_NAME: &str = "names/by-name/";
/// Prefix of the index from the newest entry to the oldest.
pub const BY_TIME: &str = "names/by-time/";
/// Prefix of the index from the oldest entry to the newest.
pub const BY_TIME_ASC: &str = "names/by-time-asc/";

/// The primary key of a name, given in its display form.
pub fn name_key(display_name: &str) -> String {
    format!("{BY_NAME}{}", comparison_key(display_name))
}

/// The key that blocks a name, given in its display form.
pub fn blocked_key(display_name: &str) -> String {
    format!("{BLOCKED}{}", comparison_key(display_name))
}

/// The position of an entry in the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// When the entry was registered: milliseconds since 1970-01-01T00:00:00Z.
    pub unix_ms: u64,
    /// The random id of the registration, which makes positions unique.
    pub id: u128,
}

impl Position {
    /// The entry's key in the index from the newest to the oldest entry.
    pub fn newest_first_key(self) -> String {
        format!("{BY_TIME}{:016x}{:032x}", !self.unix_ms, !self.id)
    }

    /// The entry's key in the index from the oldest to the newest entry.
    pub fn oldest_first_key(self) -> String {
        format!("{BY_TIME_ASC}{:016x}{:032x}", self.unix_ms, self.id)
    }

    /// Parses a key of either index. `None` if it is not valid.
    pub fn from_key(key: &[u8]) -> Option<Position> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn prefixes_do_not_overlap() {
        let prefixes = [BLOCKED, BY_NAME, BY_TIME_ASC, BY_TIME];
        assert!(prefixes.is_sorted());
        for prefix in prefixes {
            let inside = prefixes.iter().filter(|other| other.starts_with(prefix));
            assert_eq!(inside.count(), 1, "{prefix}");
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
        fn keys_read_back(a in any_position()) {
            prop_assert_eq!(Position::from_key(a.newest_first_key().as_bytes()), Some(a));
            prop_assert_eq!(Position::from_key(a.oldest_first_key().as_bytes()), Some(a));
        }
    }
}
