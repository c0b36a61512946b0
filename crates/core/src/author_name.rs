//! The limit on the user names and addresses that are recorded for writes and leases.

use compact_str::CompactString;

/// The maximum length of a recorded user name or address.
pub(crate) const NAME_BYTES_MAX: usize = 256;

/// Truncates to at most [`NAME_BYTES_MAX`] bytes, at a character boundary.
pub(crate) fn truncate_name(text: &str) -> CompactString {
    let mut end = text.len().min(NAME_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].into()
}
