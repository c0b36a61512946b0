//! Lets one fuzz input carry several byte strings, or pieces, each preceded by its length in two
//! bytes.
//!
//! Any sequence of bytes is valid in this format, so modified inputs are still valid.

/// Splits an input into its pieces. If the input is too short, the last piece is truncated.
pub fn pieces(mut input: &[u8]) -> Vec<&[u8]> {
    let mut pieces = Vec::new();
    while let Some((length, rest)) = input.split_first_chunk() {
        let length = usize::from(u16::from_le_bytes(*length)).min(rest.len());
        let (piece, rest) = rest.split_at(length);
        pieces.push(piece);
        input = rest;
    }
    pieces
}

/// Joins pieces into one input. This is the inverse of [`pieces`].
///
/// # Panics
/// If a piece is 64 KiB or longer.
pub fn join<P: AsRef<[u8]>>(pieces: impl IntoIterator<Item = P>) -> Vec<u8> {
    let mut input = Vec::new();
    for piece in pieces {
        let piece = piece.as_ref();
        let length = u16::try_from(piece.len()).expect("parts are short");
        input.extend_from_slice(&length.to_le_bytes());
        input.extend_from_slice(piece);
    }
    input
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_round_trip_and_accept_any_bytes() {
        let input = join(["a", "", "bc"]);
        assert_eq!(pieces(&input), [&b"a"[..], b"", b"bc"]);
        assert_eq!(pieces(b"\xff\xffabc"), [b"abc"]);
        assert!(pieces(b"").is_empty() && pieces(b"x").is_empty());
    }
}
