//! The IDs of *implicit* leases, which give a single put its TTL.
//!
//! Every stored revision of a key has a lease ID, which reaches all members, backups, archives and
//! standbys. etcd's protocol has no other field, so the ID says that a lease is implicit: it
//! contains a hash of its key. There are two kinds, and neither encoding may change:
//!
//! - A *derived* lease is created by its put, see `derived_leases.rs`. Its ID contains the TTL.
//! - A *pregranted* lease is granted before its put, as etcd and release 0.1.6 require. The upper
//!   half of its ID is random, and the lower half is the hash. The client library computes it too.
//!
//! An implicit lease ends with the write that takes its key from it, see `ended_leases.rs`. A
//! random ID passes for a pregranted lease of a given key with a probability of 2^-32. Such a lease
//! ends with its last key, which its client sees as an expiry. To pass for a derived lease, it must
//! also contain its own TTL.

use crate::LeaseTerm;

const FNV_OFFSET_BASIS: u32 = 0x811c_9dc5;
const FNV_PRIME: u32 = 0x0100_0193;

/// From its lowest bit, the ID of a derived lease has the hash, the TTL in seconds, a serial number
/// and `WIDE_FLAG`. The serial number gets the bits that the TTL leaves.
const HASH_BITS: u32 = 20;
/// Enough for 48 days.
const NARROW_TTL_BITS: u32 = 22;
/// Enough for [`LeaseTerm::TTL_S_MAX`].
const WIDE_TTL_BITS: u32 = 34;
/// Set if the TTL has `WIDE_TTL_BITS`.
const WIDE_FLAG: i64 = 1 << 62;
/// This many consecutive serial numbers yield different IDs, whatever the TTL.
pub(crate) const DISTINCT_SERIALS: i64 = WIDE_FLAG >> (HASH_BITS + WIDE_TTL_BITS);

/// How a lease is related to one of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseKind {
    Explicit,
    Pregranted,
    Derived { ttl_s: i64 },
}

impl LeaseKind {
    pub(crate) fn of(id: i64, key: &[u8]) -> LeaseKind {
        let nonce = (id >> 32) as i32;
        if nonce > 0 && id == implicit_lease_id(key, nonce) {
            return LeaseKind::Pregranted;
        }

        let ttl_bits = if id & WIDE_FLAG == 0 {
            NARROW_TTL_BITS
        } else {
            WIDE_TTL_BITS
        };
        let ttl_s = (id >> HASH_BITS) & low_bits(ttl_bits);
        let serial = id >> (HASH_BITS + ttl_bits);
        let is_valid = (LeaseTerm::TTL_S_MIN..=LeaseTerm::TTL_S_MAX).contains(&ttl_s);
        if is_valid && id == derived_lease_id(key, ttl_s, serial) {
            LeaseKind::Derived { ttl_s }
        } else {
            LeaseKind::Explicit
        }
    }
}

/// The ID of a pregranted lease for this key. `nonce` is random and positive.
pub fn implicit_lease_id(key: &[u8], nonce: i32) -> i64 {
    (i64::from(nonce) << 32) | i64::from(fnv_1a(&nonce.to_be_bytes(), key))
}

/// The ID of a derived lease for this key. Only the low bits of `serial` are used.
pub(crate) fn derived_lease_id(key: &[u8], ttl_s: i64, serial: i64) -> i64 {
    let (flag, ttl_bits) = if ttl_s <= low_bits(NARROW_TTL_BITS) {
        (0, NARROW_TTL_BITS)
    } else {
        (WIDE_FLAG, WIDE_TTL_BITS)
    };
    let serial_field = (serial << (HASH_BITS + ttl_bits)) & (WIDE_FLAG - 1);
    let fields = flag | serial_field | (ttl_s << HASH_BITS);

    let hash = i64::from(fnv_1a(&fields.to_be_bytes(), key));
    fields | ((hash ^ (hash >> HASH_BITS)) & low_bits(HASH_BITS))
}

/// Whether the lease is an implicit one of this key.
pub fn is_implicit_lease(id: i64, key: &[u8]) -> bool {
    LeaseKind::of(id, key) != LeaseKind::Explicit
}

/// The TTL in the ID of a lease, if it was derived from a put of this key.
pub fn derived_ttl_s(id: i64, key: &[u8]) -> Option<i64> {
    match LeaseKind::of(id, key) {
        LeaseKind::Derived { ttl_s } => Some(ttl_s),
        LeaseKind::Explicit | LeaseKind::Pregranted => None,
    }
}

const fn low_bits(count: u32) -> i64 {
    (1 << count) - 1
}

fn fnv_1a(prefix: &[u8], key: &[u8]) -> u32 {
    let bytes = prefix.iter().chain(key);
    bytes.fold(FNV_OFFSET_BASIS, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(FNV_PRIME)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ids_keep_their_encoding() {
        assert_eq!(implicit_lease_id(b"k", 7), 0x0000_0007_7300_1fa1);
        assert_eq!(derived_lease_id(b"k", 60, 7), 0x0000_1c00_03c3_7888);
        assert_eq!(
            derived_lease_id(b"k", LeaseTerm::TTL_S_MAX, 7),
            0x41e1_8711_a00f_9801
        );
    }

    proptest! {
        #[test]
        fn a_derived_id_is_positive_and_returns_its_ttl(
            key: Vec<u8>,
            ttl_s in prop_oneof![
                LeaseTerm::TTL_S_MIN..1 << (NARROW_TTL_BITS + 1),
                LeaseTerm::TTL_S_MIN..=LeaseTerm::TTL_S_MAX,
            ],
            serial in 0..1_i64 << 62,
            distance in 1..DISTINCT_SERIALS,
        ) {
            let id = derived_lease_id(&key, ttl_s, serial);

            prop_assert!(id > 0);
            prop_assert_eq!(derived_ttl_s(id, &key), Some(ttl_s));
            prop_assert_ne!(derived_lease_id(&key, ttl_s, serial + distance), id);
        }
    }
}
