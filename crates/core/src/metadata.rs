//! Replicated metadata: state other than keys and values, such as leases, users and alarms.
//!
//! A metadata entry has a key and a current value, without history. Entries change only through
//! commands, are stored together with the applied index, are part of snapshots, and are restored
//! with [`crate::Restorer::push_metadata`]. The store does not interpret them.
//!
//! To add a kind of entry, append a variant to [`MetadataKey`] and [`MetadataEntry`] (their numbers
//! are on disk), list it in [`crate::State::metadata`], and restore it in
//! [`crate::Restorer::push_metadata`].

use bincode::Options;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::auth::{AuthMetadata, AuthMetadataKey};
use crate::{Alarm, AlarmKind, Source, nesting::decode_limited};

/// The maximum size of an encoded metadata entry, in bytes.
pub const METADATA_BYTES_MAX: u64 = 16 << 20;

/// Identifies a metadata entry. Keys are ordered like their encodings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MetadataKey {
    /// The cluster clock.
    Clock,
    /// A lease, by its ID.
    Lease(i64),
    /// A user, a role or the authentication settings.
    Auth(AuthMetadataKey),
    /// An alarm, by its member and kind.
    Alarm(u64, AlarmKind),
    /// The cluster that this one replicates, if it is a standby.
    Source,
}

const CLOCK_TAG: u8 = 1;
const LEASE_TAG: u8 = 2;
const AUTH_TAG: u8 = 3;
const ALARM_TAG: u8 = 4;
const SOURCE_TAG: u8 = 5;
/// The sign bit, which is inverted so that negative numbers come first.
const SIGN_BIT: u64 = 1 << 63;

impl MetadataKey {
    /// Encodes the key, preserving the order.
    pub fn to_bytes(&self) -> Bytes {
        match self {
            MetadataKey::Clock => Bytes::from_static(&[CLOCK_TAG]),
            MetadataKey::Lease(id) => {
                // The tag, then the ID.
                let mut bytes = [LEASE_TAG; 9];
                bytes[1..].copy_from_slice(&(id.cast_unsigned() ^ SIGN_BIT).to_be_bytes());
                Bytes::copy_from_slice(&bytes)
            }
            MetadataKey::Auth(key) => [&[AUTH_TAG], &key.to_bytes()[..]].concat().into(),
            MetadataKey::Alarm(member_id, kind) => {
                // The tag, the member ID, then the kind.
                let mut bytes = [ALARM_TAG; 10];
                bytes[1..9].copy_from_slice(&member_id.to_be_bytes());
                bytes[9] = *kind as u8;
                Bytes::copy_from_slice(&bytes)
            }
            MetadataKey::Source => Bytes::from_static(&[SOURCE_TAG]),
        }
    }
}

/// A metadata entry with its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetadataEntry {
    /// The cluster clock, see [`crate::State::clock_ms`].
    Clock {
        /// The latest timestamp, in milliseconds.
        ms: u64,
    },
    /// A lease.
    Lease {
        /// The lease ID, not 0.
        id: i64,
        /// The lease's TTL and expiry.
        term: LeaseTerm,
    },
    /// A user, a role or the authentication settings.
    Auth(AuthMetadata),
    /// A raised alarm.
    Alarm(Alarm),
    /// The cluster that this one replicates, if it is a standby.
    Source(Source),
}

/// The TTL and expiry of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerm {
    /// The TTL in seconds, which every renewal restarts.
    pub ttl_s: i64,
    /// When the lease expires, on the cluster clock in milliseconds.
    pub expires_at_ms: u64,
}

impl LeaseTerm {
    /// The minimum TTL in seconds, as in etcd with its default election timeout. Shorter TTLs are
    /// raised.
    pub const TTL_S_MIN: i64 = 2;
    /// The maximum TTL in seconds, as in etcd. Requests for longer ones are rejected.
    pub const TTL_S_MAX: i64 = 9_000_000_000;

    pub(crate) fn new(ttl_s: i64, clock_ms: u64) -> LeaseTerm {
        let ttl_s = ttl_s.clamp(Self::TTL_S_MIN, Self::TTL_S_MAX);
        LeaseTerm {
            ttl_s,
            expires_at_ms: clock_ms.saturating_add(ttl_s.unsigned_abs() * 1000),
        }
    }
}

/// The stored bytes are not a valid metadata entry, or belong to another key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a stored metadata entry cannot be read")]
pub struct UnreadableMetadata;

fn bincode_options() -> impl Options {
    bincode::DefaultOptions::new()
        .with_limit(METADATA_BYTES_MAX)
        .reject_trailing_bytes()
}

impl MetadataEntry {
    /// The key of the entry.
    pub fn key(&self) -> MetadataKey {
        match self {
            MetadataEntry::Clock { .. } => MetadataKey::Clock,
            MetadataEntry::Lease { id, .. } => MetadataKey::Lease(*id),
            MetadataEntry::Auth(entry) => MetadataKey::Auth(entry.key()),
            MetadataEntry::Alarm(alarm) => MetadataKey::Alarm(alarm.member_id, alarm.kind),
            MetadataEntry::Source(_) => MetadataKey::Source,
        }
    }

    /// Whether the entry is not too long to be stored.
    pub(crate) fn is_within_size_limit(&self) -> bool {
        bincode_options().serialized_size(self).is_ok()
    }

    /// Encodes the entry, identically on every node.
    pub fn to_bytes(&self) -> Bytes {
        let bytes = bincode_options().serialize(self);
        bytes
            .expect("commands that would make an entry too long are rejected")
            .into()
    }

    /// Decodes an entry from the results of [`MetadataKey::to_bytes`] and
    /// [`MetadataEntry::to_bytes`].
    ///
    /// # Errors
    /// [`UnreadableMetadata`] if they are invalid or do not belong together.
    pub fn from_bytes(key: &[u8], value: &[u8]) -> Result<MetadataEntry, UnreadableMetadata> {
        let entry: MetadataEntry =
            decode_limited(value, METADATA_BYTES_MAX).map_err(|_| UnreadableMetadata)?;
        // bincode accepts several encodings of a number. Only the one that nodes write is valid.
        if entry.key().to_bytes() == key && entry.to_bytes() == value {
            Ok(entry)
        } else {
            Err(UnreadableMetadata)
        }
    }
}

/// A changed metadata entry, encoded for the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataChange {
    /// [`MetadataKey::to_bytes`].
    pub key: Bytes,
    /// [`MetadataEntry::to_bytes`]; `None` if the entry was removed.
    pub value: Option<Bytes>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(id: i64) -> MetadataEntry {
        let term = LeaseTerm {
            ttl_s: 60,
            expires_at_ms: 61_000,
        };
        MetadataEntry::Lease { id, term }
    }

    #[test]
    fn an_entry_beyond_the_limit_is_unreadable() {
        let entry = MetadataEntry::Auth(AuthMetadata::Role {
            name: "r".repeat(METADATA_BYTES_MAX as usize),
            permissions: Vec::new(),
        });
        let value = bincode_options()
            .with_limit(2 * METADATA_BYTES_MAX)
            .serialize(&entry)
            .unwrap();

        assert!(MetadataEntry::from_bytes(&entry.key().to_bytes(), &value).is_err());
    }

    #[test]
    fn keys_keep_their_order() {
        let keys = [
            MetadataKey::Clock,
            MetadataKey::Lease(i64::MIN),
            MetadataKey::Lease(-1),
            MetadataKey::Lease(1),
            MetadataKey::Lease(i64::MAX),
            MetadataKey::Alarm(1, AlarmKind::NoSpace),
            MetadataKey::Alarm(1, AlarmKind::Corrupt),
            MetadataKey::Alarm(u64::MAX, AlarmKind::NoSpace),
        ];

        assert!(keys.is_sorted());
        assert!(keys.iter().map(MetadataKey::to_bytes).is_sorted());
    }

    #[test]
    fn entry_round_trips_and_is_rejected_if_damaged_or_under_another_key() {
        for entry in [MetadataEntry::Clock { ms: 1 << 50 }, lease(7), lease(-7)] {
            let key = entry.key().to_bytes();
            let value = entry.to_bytes();
            assert_eq!(MetadataEntry::from_bytes(&key, &value), Ok(entry));
            assert!(MetadataEntry::from_bytes(&MetadataKey::Lease(8).to_bytes(), &value).is_err());
            assert!(MetadataEntry::from_bytes(&key, &value[1..]).is_err());
            assert!(MetadataEntry::from_bytes(&key, &[&value[..], &[0]].concat()).is_err());
        }
    }
}
