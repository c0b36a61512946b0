//! Locates a single flipped bit from a 32-bit CRC. The log and the store both use this to correct
//! damage.

/// The reflected polynomial of CRC-32, which sled uses.
pub const CRC32: u32 = 0xedb8_8320;
/// The reflected polynomial of CRC-32C.
pub const CRC32C: u32 = 0x82f6_3b78;

/// Finds the bit of a message of length `length_bytes` whose flip explains `syndrome`, the XOR of
/// the stored and the computed checksum. Returns its index, or `None` if no single bit does.
pub fn find(polynomial: u32, syndrome: u32, length_bytes: usize) -> Option<usize> {
    // A CRC is linear, so the syndrome of a flipped bit depends only on its distance from the end.
    // Going backwards from the last bit, each bit's syndrome follows from the previous one by one
    // step of the CRC: shift right, and XOR with the polynomial if a 1 was shifted out.
    let mut bit_syndrome = 1_u32;
    (0..8 * length_bytes).rev().find(|_| {
        bit_syndrome = (bit_syndrome >> 1) ^ ((bit_syndrome & 1) * polynomial);
        bit_syndrome == syndrome
    })
}

/// Inverts a bit. Bit 0 is the least significant bit of the first byte.
pub fn flip(bytes: &mut [u8], bit: usize) {
    bytes[bit / 8] ^= 1 << (bit % 8);
}
