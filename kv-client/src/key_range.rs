//! Key ranges, as requests express them.

use bytes::Bytes;

/// As `range_end`: no upper end. As a key: the smallest one.
pub const ZERO_KEY: &[u8] = b"\0";

/// The smallest key with this prefix. Servers reject an empty key, even as the start of a range.
pub(crate) fn prefix_start(prefix: &[u8]) -> Bytes {
    Bytes::copy_from_slice(if prefix.is_empty() { ZERO_KEY } else { prefix })
}

/// The `range_end` that selects all keys with this prefix: the first key after them, or `\0` (no
/// upper end) if there is none.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    // Trailing 0xff bytes cannot be incremented, so they are dropped.
    match prefix.iter().rposition(|&byte| byte != u8::MAX) {
        Some(last_incrementable) => {
            let mut end = prefix[..=last_incrementable].to_vec();
            end[last_incrementable] += 1;
            end.into()
        }
        None => Bytes::from_static(ZERO_KEY),
    }
}

#[cfg(test)]
mod tests {
    use super::prefix_end;

    #[test]
    fn prefix_end_is_the_first_key_after_the_prefix() {
        for (prefix, end) in [
            (&b"a"[..], &b"b"[..]),
            (b"a\xff", b"b"),
            (b"\xff\xff", b"\0"),
            (b"", b"\0"),
        ] {
            assert_eq!(&prefix_end(prefix)[..], end, "{prefix:?}");
        }
    }
}
