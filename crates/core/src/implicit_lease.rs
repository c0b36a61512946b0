//! The IDs of *implicit* leases, which are granted for a single put with a TTL.
//!
//! etcd's protocol has no field to mark them, so the ID does: its upper half is random, and its
//! lower half is a hash of the upper half and the key. The client library computes the same IDs, so
//! the hash must not change.
//!
//! An implicit lease ends with the write that takes its key from it, see `ended_leases.rs`. A
//! random ID matches a given key with a probability of 2^-32. Such a lease ends with its last key,
//! which its client sees as an expiry.

const FNV_OFFSET_BASIS: u32 = 0x811c_9dc5;
const FNV_PRIME: u32 = 0x0100_0193;

/// The ID of an implicit lease for this key. `nonce` is random and positive.
pub fn implicit_lease_id(key: &[u8], nonce: i32) -> i64 {
    // FNV-1a.
    let mut hash = FNV_OFFSET_BASIS;
    for byte in nonce.to_be_bytes().iter().chain(key) {
        hash = (hash ^ u32::from(*byte)).wrapping_mul(FNV_PRIME);
    }
    (i64::from(nonce) << 32) | i64::from(hash)
}

/// Whether the lease was granted implicitly for this key.
pub fn is_implicit_lease(id: i64, key: &[u8]) -> bool {
    let nonce = (id >> 32) as i32;
    nonce > 0 && id == implicit_lease_id(key, nonce)
}
