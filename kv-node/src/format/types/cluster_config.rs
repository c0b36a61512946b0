//! The replicated cluster configuration, which does not depend on the flags of the current leader.
//!
//! The configuration records the lineage ID with its ancestry, the archive and its encryption, and
//! is changed by compare-and-set. The membership, which the Raft paper also calls a configuration,
//! is not part of it.
//!
//! An amendment is a change of this configuration.

use bytes::Bytes;
use kv_backup::LogEnd;
use kv_core::{Lineage, Secret};
use serde::{Deserialize, Serialize};

use crate::format::FormatError;

/// The lineage of a cluster, and its archive, encryption and standby settings. It is replicated
/// beside the membership, as JSON.
///
/// A cluster gets one when it first has an archive, encryption, a standby, a source, a token
/// salt or a long lease. Release 0.1.2 cannot open a store that has one, so other clusters can
/// still go back to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClusterConfig {
    /// Counts the amendments; 0 while there is no cluster configuration.
    pub serial: u64,
    /// A random number that distinguishes this cluster from others with the same ID and history.
    pub incarnation: u64,
    /// Identifies the cluster's history of writes, and the histories from which it has forked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<Lineage>,
    /// The URL of the cluster's archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
    /// Whether the cluster has written a timeline to that archive. It is recorded only for a
    /// `file://` archive, which looks empty if it is a mount point with nothing mounted on it.
    #[serde(skip_serializing_if = "is_false")]
    pub has_archived: bool,
    /// Whether the archive and scheduled backups are encrypted.
    #[serde(skip_serializing_if = "is_false")]
    pub is_encrypted: bool,
    /// The public keys to which they are encrypted. A leader of release 0.1.6 drops this field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub encrypt_to: Vec<String>,
    /// Whether an operator has disabled encryption, so that plain objects may follow encrypted
    /// ones.
    #[serde(skip_serializing_if = "is_false")]
    pub has_stopped_encrypting: bool,
    /// Whether the cluster has followed a source with `--standby-of`, unlike the target of
    /// `migrate`.
    #[serde(skip_serializing_if = "is_false")]
    pub has_followed: bool,
    /// Set while a standby copies a full backup: its revision before the copy began. It keeps the
    /// state at that revision meanwhile.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback: Option<i64>,
    /// Whether a forced promotion has begun. The standby has then forked from its source's lineage,
    /// and can only complete the promotion.
    #[serde(skip_serializing_if = "is_false")]
    pub is_forcing: bool,
    /// The ID of a lineage in which this standby and its source have different writes, because the
    /// source's disks were rolled back. It is stored because a compaction erases the evidence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disputed: Option<u64>,
    /// How far this cluster has copied the log of a primary, see `node::replication::source_log`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copied_position: Option<CopiedPosition>,
    /// The ID of the cluster that this one has last replaced by force.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_cluster: Option<u64>,
    /// Added to the key that signs tokens, so that a backup does not reveal that key (see
    /// `node::token_salt`). It must not leave the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_salt: Option<Secret>,
    /// The ID of a term in which the replicated deadlines of long leases are exact, see
    /// `cluster::lease`. Any other amendment clears it, because that may change the cluster's role.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_checkpoint_term_id: Option<u64>,
}

/// A committed entry in the log of a standby's source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopiedPosition {
    /// The source's [`ClusterConfig::incarnation`]. The entry means nothing in the log of another
    /// cluster.
    pub incarnation: u64,
    /// The source's [`Lineage::promotions`].
    pub promotions: u64,
    pub entry: LogEnd,
    /// Whether the source's log was found to lack the entry. It is stored because the source
    /// forgets old terms, so the check cannot always be repeated.
    pub is_lost: bool,
}

fn is_false(value: &bool) -> bool {
    !value
}

impl ClusterConfig {
    pub(crate) fn encode(&self) -> Bytes {
        serde_json::to_vec(self)
            .expect("it has only texts and numbers")
            .into()
    }

    /// Decodes a configuration. Empty bytes mean that the cluster has none, and yield the default.
    ///
    /// # Errors
    /// If the bytes are neither empty nor the result of [`ClusterConfig::encode`].
    pub(crate) fn decode(bytes: &[u8]) -> Result<ClusterConfig, FormatError> {
        match bytes {
            [] => Ok(ClusterConfig::default()),
            json => serde_json::from_slice(json)
                .map_err(|error| FormatError::InvalidValue(error.to_string())),
        }
    }
}

/// A cluster configuration as it was applied, with its encoding. An amendment compares these bytes,
/// because encoding the value again would drop the fields of a later release.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AppliedClusterConfig {
    pub bytes: Bytes,
    cluster_config: ClusterConfig,
}

impl AppliedClusterConfig {
    /// # Errors
    /// As [`ClusterConfig::decode`].
    pub(crate) fn from_bytes(bytes: Bytes) -> Result<AppliedClusterConfig, FormatError> {
        ClusterConfig::decode(&bytes).map(|cluster_config| AppliedClusterConfig {
            bytes,
            cluster_config,
        })
    }
}

impl std::ops::Deref for AppliedClusterConfig {
    type Target = ClusterConfig;

    fn deref(&self) -> &ClusterConfig {
        &self.cluster_config
    }
}
