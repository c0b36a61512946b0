//! Records, as stored on disk, and their revisions.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Identifies a write by its transaction and its position within the transaction.
///
/// Revisions are ordered like the writes.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Revision {
    /// The revision of the transaction, which is the one that clients see. The first is 2.
    pub main: i64,
    /// The position of the write within its transaction, from 0.
    pub sub: i64,
}

impl Revision {
    /// Length of [`Revision::to_bytes`].
    pub const BYTES: usize = 16;

    /// Encodes the revision, preserving the order. Neither number may be negative.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        assert!(
            self.main >= 0 && self.sub >= 0,
            "negative revision {self:?} cannot be encoded"
        );

        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[8..].copy_from_slice(&self.sub.to_be_bytes());
        bytes
    }

    /// Decodes the result of [`Revision::to_bytes`]; `None` if it is invalid.
    pub fn from_bytes(bytes: &[u8]) -> Option<Revision> {
        let (main, sub) = bytes.split_first_chunk::<8>()?;
        let main = i64::from_be_bytes(*main);
        let sub = i64::from_be_bytes(<[u8; 8]>::try_from(sub).ok()?);
        (main >= 0 && sub >= 0).then_some(Revision { main, sub })
    }
}

/// A key and its attributes after a write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The revision at which the key was last created.
    pub create_revision: i64,
    /// The revision of this write.
    pub mod_revision: i64,
    /// The number of writes since the key's creation, including this one.
    pub version: i64,
    /// The lease it is attached to, 0 for none.
    pub lease: i64,
}

/// What the store contains for a [`Revision`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The key was written.
    Put(KeyValue),
    /// The key was deleted.
    Delete {
        /// The key.
        key: Bytes,
    },
}

impl Record {
    /// The key written or deleted.
    pub fn key(&self) -> &Bytes {
        match self {
            Record::Put(kv) => &kv.key,
            Record::Delete { key } => key,
        }
    }

    /// The record without its value.
    pub fn head(&self) -> RecordHead<'_> {
        match self {
            Record::Put(kv) => RecordHead::Put {
                key: &kv.key,
                create_revision: kv.create_revision,
                version: kv.version,
                value_bytes: kv.value.len(),
                lease: kv.lease,
            },
            Record::Delete { key } => RecordHead::Delete { key },
        }
    }
}

/// A record without its value: the part that the state needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordHead<'a> {
    /// The key was written.
    Put {
        /// The key.
        key: &'a [u8],
        /// The revision at which the key was created.
        create_revision: i64,
        /// The number of writes since its creation.
        version: i64,
        /// Length of the value.
        value_bytes: usize,
        /// The lease it is attached to, 0 for none.
        lease: i64,
    },
    /// The key was deleted.
    Delete {
        /// The key.
        key: &'a [u8],
    },
}
