//! Locates a single wrong bit by a CRC of 32 bits.

/// Polynomials, with their bits reversed.
pub(crate) const CRC32: u32 = 0xedb8_8320;
pub(crate) const CRC32C: u32 = 0x82f6_3b78;

/// The bit of a message of `bytes` that changes its checksum by `syndrome`, if there is one.
pub(crate) fn find(polynomial: u32, syndrome: u32, bytes: usize) -> Option<usize> {
    let mut change = 1_u32;
    (0..8 * bytes).rev().find(|_| {
        change = (change >> 1) ^ ((change & 1) * polynomial);
        change == syndrome
    })
}

pub(crate) fn flip(bytes: &mut [u8], bit: usize) {
    bytes[bit / 8] ^= 1 << (bit % 8);
}
