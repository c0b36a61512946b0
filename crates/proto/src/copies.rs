//! How far the archive and a standby are: more fields of the JSON of [`crate::cluster::Cluster`].

use serde::{Deserialize, Serialize};

use crate::cluster::duration;

/// What the leader says about copying the cluster, and about being a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Copies {
    /// Present if the leader has `--archive`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<Archive>,
    /// Present if the cluster rejects writes because another one has them, or if the leader has `--standby-of`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<Standby>,
}

/// How far the archive is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Archive {
    /// Its URL.
    pub url: String,
    /// The timeline of this cluster, once it is known.
    pub timeline: Option<u32>,
    /// The last revision that it has.
    pub revision: Option<i64>,
    /// For how long it has been lacking something, in milliseconds.
    pub lag_ms: u64,
    /// When the full backup was taken that a restore would begin with, in milliseconds since 1970. Without one, the newest revision
    /// cannot be restored yet.
    pub backup_unix_ms: Option<u64>,
    /// The first and the last revision of the latest gap under this leader: they were compacted before they could be uploaded.
    pub gap: Option<(i64, i64)>,
    /// Why the last attempt to upload or to tidy up has failed.
    pub error: Option<String>,
}

/// The part of a cluster in a pair of primary and standby.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Standby {
    /// `seeding` until it has copied a full backup, `following`, `promoting`, `fenced` if it has handed over and does not follow yet, `diverged` if
    /// it was replaced by force, or `primary`.
    pub state: String,
    /// `--standby-of`.
    pub of: Option<String>,
    /// Its revision.
    pub revision: i64,
    /// The revision that the source had when it was last heard of.
    pub source_revision: Option<i64>,
    /// The last time at which it had everything that the source had, in milliseconds since 1970; absent if this leader knows none.
    pub complete_unix_ms: Option<u64>,
    /// For how long it may have been lacking something, in milliseconds.
    pub lag_ms: u64,
    /// Why the last attempt to follow has failed.
    pub error: Option<String>,
    /// Why the last promotion under this leader was given up.
    pub promotion_error: Option<String>,
}

impl Archive {
    /// Its state in words.
    pub fn in_words(&self) -> String {
        let state = match (self.revision, self.backup_unix_ms) {
            (None, _) => "has nothing from this leader yet".to_owned(),
            (Some(_), None) => "waits for a full backup".to_owned(),
            (Some(revision), Some(_)) => format!("has revision {revision}"),
        };
        format!("{} {state}, lag {}", self.url, duration(self.lag_ms))
    }
}

impl Standby {
    /// Its state in words.
    pub fn in_words(&self) -> String {
        let (of, revision) = (self.of.as_deref().unwrap_or("another cluster"), self.revision);
        match self.state.as_str() {
            "primary" => format!("accepts writes, and follows {of} once that takes over"),
            "fenced" if self.of.is_some() => {
                format!("has handed over at revision {revision}, and waits for the new primary at {of}")
            }
            "fenced" => format!("has handed over at revision {revision}, and follows nothing"),
            "diverged" => format!("was replaced by force, and has stopped at revision {revision}"),
            state => {
                let behind = self.source_revision.map_or(String::new(), |source| {
                    format!(" {} behind,", (source - revision).max(0))
                });
                let from = if state == "following" { "" } else { " from" };
                format!(
                    "{state}{from} {of}: at revision {revision},{behind} lag {}",
                    duration(self.lag_ms)
                )
            }
        }
    }
}
