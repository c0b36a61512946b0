//! Corrects a single flipped bit in a stored value, using its checksum.
//!
//! In a value of n bits, other damage is mistaken for one flipped bit with probability n / 2³². A
//! corrected value is therefore reported as doubtful.
//!
//! A stored value is an envelope, which has a layout byte and a checksum, followed by the payload.
//! To seal a payload is to put that envelope in front of it.

use bytes::{Buf, Bytes};
use kv_wal::bit_flip::{self, CRC32C};

use crate::codec::{self, ENVELOPE_BYTES, Layout};

/// The valid value that differs from a damaged one in one bit, if there is one.
pub(super) fn correct_flipped_bit(key: &[u8], value: &[u8]) -> Option<Bytes> {
    let (envelope, payload) = value.split_at_checked(ENVELOPE_BYTES)?;
    // The layout byte may be damaged too, so the payload is sealed with each possible layout.
    let mut candidates = [Layout::Plain, Layout::Frames]
        .map(|layout| codec::seal_with_layout(layout, key, payload))
        .into_iter();

    // If the flipped bit is in the envelope, sealing the payload again restores the value.
    if let Some(corrected) = candidates
        .clone()
        .find(|candidate| hamming_distance(envelope, candidate) == 1)
    {
        return Some(corrected);
    }

    // Otherwise it is in the payload. A CRC is linear, so the XOR of the stored and the computed
    // checksum, the syndrome, depends only on the position of the bit.
    let layout_byte = envelope[0];
    let resealed = candidates.find(|candidate| candidate[0] == layout_byte)?;
    let stored_checksum = (&envelope[1..]).get_u32_le();
    let computed_checksum = (&resealed[1..]).get_u32_le();
    let syndrome = stored_checksum ^ computed_checksum;
    let bit = bit_flip::find(CRC32C, syndrome, payload.len())?;

    let mut corrected = value.to_vec();
    bit_flip::flip(&mut corrected[ENVELOPE_BYTES..], bit);
    Some(corrected.into())
}

/// The number of differing bits, up to the end of the shorter slice.
fn hamming_distance(left: &[u8], right: &[u8]) -> u32 {
    left.iter()
        .zip(right)
        .map(|(a, b)| (a ^ b).count_ones())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_flipped_bit_is_corrected_but_two_are_not() {
        let original = codec::seal_with_layout(Layout::Frames, b"key", b"a payload of some length");
        for bit in 0..8 * original.len() {
            let mut corrupted = original.to_vec();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                correct_flipped_bit(b"key", &corrupted).as_ref(),
                Some(&original),
                "bit {bit}"
            );

            // Flip a second bit, in another byte.
            corrupted[(bit / 8 + 7) % original.len()] ^= 4;
            assert_eq!(correct_flipped_bit(b"key", &corrupted), None, "bit {bit}");
        }
    }
}
