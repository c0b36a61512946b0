//! The replicated cluster configuration, which does not depend on the flags of the current leader.
//!
//! The charter records the lineage ID with its ancestry, the archive and its encryption. It is changed by compare-and-set.

use bytes::Bytes;
use kv_core::internals::Lineage;
use serde::{Deserialize, Serialize};

use crate::format::FormatError;

/// The identity of a cluster's history, and what it has promised about its copies. It is replicated beside the members, as JSON.
///
/// A cluster gets one when it first has an archive, encryption, a standby or a source. Release 0.1.2 cannot open a store that has one, so
/// other clusters can still go back to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Charter {
    /// Counts the amendments; 0 while there is no charter.
    pub serial: u64,
    /// Random, see [`kv_archive::internals::Writer`].
    pub incarnation: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<Lineage>,
    /// The URL of the cluster's archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
    /// Whether the archive and scheduled backups are encrypted.
    #[serde(skip_serializing_if = "is_false")]
    pub is_encrypted: bool,
    /// Whether an operator has disabled encryption, so that plain objects may follow encrypted ones.
    #[serde(skip_serializing_if = "is_false")]
    pub has_stopped_encrypting: bool,
    /// Whether the cluster has followed a source with `--standby-of`, unlike the target of `migrate`.
    #[serde(skip_serializing_if = "is_false")]
    pub has_followed: bool,
    /// While a standby copies a full backup: the revision that it had before, whose state it keeps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback: Option<i64>,
    /// Whether a standby has left its source's history for a forced promotion, and can only finish that.
    #[serde(skip_serializing_if = "is_false")]
    pub is_forcing: bool,
    /// The ID of a lineage in which this standby and its source have different writes, because the source's disks were rolled back. It is
    /// stored because a compaction erases the evidence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disputed: Option<u64>,
}

fn is_false(value: &bool) -> bool {
    !value
}

impl Charter {
    pub(crate) fn encode(&self) -> Bytes {
        serde_json::to_vec(self)
            .expect("it has only texts and numbers")
            .into()
    }

    /// # Errors
    /// If the bytes are neither empty nor the result of [`Charter::encode`].
    pub(crate) fn decode(bytes: &[u8]) -> Result<Charter, FormatError> {
        match bytes {
            [] => Ok(Charter::default()),
            json => serde_json::from_slice(json).map_err(|error| FormatError::Value(error.to_string())),
        }
    }
}

/// A charter as it was applied. An amendment names the bytes, which may have fields of a later release.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AppliedCharter {
    pub bytes: Bytes,
    charter: Charter,
}

impl AppliedCharter {
    /// # Errors
    /// As [`Charter::decode`].
    pub(crate) fn of(bytes: Bytes) -> Result<AppliedCharter, FormatError> {
        Charter::decode(&bytes).map(|charter| AppliedCharter { bytes, charter })
    }
}

impl std::ops::Deref for AppliedCharter {
    type Target = Charter;

    fn deref(&self) -> &Charter {
        &self.charter
    }
}
