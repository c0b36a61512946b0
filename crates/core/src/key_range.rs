//! Key ranges of requests.

use bytes::Bytes;

/// The keys selected by `key` and `range_end` of a request, by etcd's rules:
///
/// - If `range_end` is empty: only `key`.
/// - If `range_end` is a single zero byte: `key` and all greater keys.
/// - Otherwise: from `key` (inclusive) to `range_end` (exclusive). The range is empty unless
///   `range_end` is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyRange<'a> {
    /// Only this key.
    One(&'a [u8]),
    /// This key and all greater ones.
    From(&'a [u8]),
    /// From the first key (inclusive) to the second (exclusive), which is greater.
    Span(&'a [u8], &'a [u8]),
    /// No keys.
    Nothing,
}

impl<'a> KeyRange<'a> {
    /// The range selected by `key` and `range_end`.
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => KeyRange::One(key),
            [0] => KeyRange::From(key),
            end if key < end => KeyRange::Span(key, end),
            _ => KeyRange::Nothing,
        }
    }

    /// Whether the key is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::One(only) => key == *only,
            KeyRange::From(first) => key >= *first,
            KeyRange::Span(first, end) => key >= *first && key < *end,
            KeyRange::Nothing => false,
        }
    }
}

/// The `range_end` that selects all keys with a prefix, as in etcd: the first key after them, or a
/// zero byte if there is none.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|byte| *byte < 0xff) {
        None => Bytes::from_static(&[0]),
        Some(last_incrementable) => {
            let mut end = prefix[..=last_incrementable].to_vec();
            end[last_incrementable] += 1;
            end.into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_end_determines_the_kind_of_range() {
        assert_eq!(KeyRange::new(b"a", b""), KeyRange::One(b"a"));
        assert_eq!(KeyRange::new(b"a", b"\0"), KeyRange::From(b"a"));
        assert_eq!(KeyRange::new(b"a", b"c"), KeyRange::Span(b"a", b"c"));
        assert_eq!(KeyRange::new(b"a", b"a"), KeyRange::Nothing);
        assert_eq!(KeyRange::new(b"b", b"a"), KeyRange::Nothing);
        assert_eq!(KeyRange::new(b"a", b"\0\0"), KeyRange::Nothing);
    }
}
