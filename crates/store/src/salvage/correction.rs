//! Corrects a single flipped bit in a stored value, using its checksum.
//!
//! In a value of n bits, other damage is mistaken for one flipped bit with probability n / 2³². A
//! corrected value is therefore reported as doubtful.

use bytes::{Buf, Bytes};
use kv_wal::internals::bit_flip::{self, CRC32C};

use crate::codec::{self, ENVELOPE_BYTES, Layout};

/// The valid value that differs from a damaged one in one bit, if there is one.
pub(super) fn correct(key: &[u8], value: &[u8]) -> Option<Bytes> {
    let (head, payload) = value.split_at_checked(ENVELOPE_BYTES)?;
    let mut sealed = [Layout::Plain, Layout::Frames]
        .map(|layout| codec::seal_with_layout(layout, key, payload))
        .into_iter();
    let distance = |other: &Bytes| {
        head.iter()
            .zip(other)
            .map(|(a, b)| (a ^ b).count_ones())
            .sum::<u32>()
    };
    if let Some(with_right_head) = sealed.clone().find(|other| distance(other) == 1) {
        return Some(with_right_head);
    }
    let computed = sealed.find(|other| other[0] == head[0])?;
    let syndrome = (&head[1..]).get_u32_le() ^ (&computed[1..]).get_u32_le();
    let bit = bit_flip::find(CRC32C, syndrome, payload.len())?;
    let mut corrected = value.to_vec();
    bit_flip::flip(&mut corrected[ENVELOPE_BYTES..], bit);
    Some(corrected.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_single_bit_is_found_and_two_are_not_mistaken_for_one() {
        let right = codec::seal_with_layout(Layout::Frames, b"key", b"a payload of some length");
        for bit in 0..8 * right.len() {
            let mut wrong = right.to_vec();
            wrong[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(correct(b"key", &wrong).as_ref(), Some(&right), "bit {bit}");
            wrong[(bit / 8 + 7) % right.len()] ^= 4;
            assert_eq!(correct(b"key", &wrong), None, "bit {bit}");
        }
    }
}
