//! Archive and standby status: additional fields in the JSON of [`crate::cluster::Cluster`].
//!
//! Both are copies of a cluster's data. An archive holds full backups and the changes between them,
//! in one timeline for each cluster that wrote to it. A standby is a cluster that replicates
//! another one. A history is one continuous sequence of revisions: a restore or a forced promotion
//! starts a new one.

use serde::{Deserialize, Serialize};

use crate::cluster::duration;

/// The response header in which a cluster identifies its history to a standby.
#[doc(hidden)]
pub const HISTORY_HEADER: &str = "quorate-history";

/// The archive and standby status of a cluster, as reported by its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Copies {
    /// Present if the cluster has an archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<Archive>,
    /// Present if the cluster rejects writes because another one is the primary, or if the leader
    /// has `--standby-of`. It also remains after a forced promotion, to report the reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<Standby>,
    /// The ID of the cluster's history, in hexadecimal. A cluster gets one when it first has an
    /// archive or a standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<String>,
}

/// The progress of archiving.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Archive {
    /// The archive's URL.
    pub url: String,
    /// The timeline of this cluster, once it is known.
    pub timeline: Option<u32>,
    /// The last revision in the archive; `None` if it has nothing from this leader yet.
    pub revision: Option<i64>,
    /// How long the archive has been behind the cluster, in milliseconds.
    pub lag_ms: u64,
    /// When the full backup was taken that a restore would begin with, in milliseconds since 1970.
    /// Without one, the newest revision cannot be restored yet.
    pub backup_unix_ms: Option<u64>,
    /// The first and the last revision of the latest gap under this leader: they were compacted
    /// before they could be uploaded.
    pub gap: Option<(i64, i64)>,
    /// Why the last attempt to upload or to delete old objects failed.
    pub error: Option<String>,
    /// Whether archiving is blocked until an operator changes the flags or the URL, for example
    /// because the archive belongs to another cluster.
    pub is_refused: bool,
    /// An object that was found missing from the archive. It is reported until the next full
    /// backup.
    pub loss: Option<String>,
    /// The archive's timelines, as of the last minute.
    pub timelines: Vec<Timeline>,
}

/// The backups and changes that one cluster has written to an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Timeline {
    /// The timeline's number.
    pub number: u32,
    /// The ID of its history, in hexadecimal.
    pub history: Option<String>,
    /// The size of its objects.
    pub bytes: u64,
    /// Whether a restore uses it when no timeline is specified.
    pub is_default: bool,
    /// Whether its cluster was replaced by force.
    pub is_replaced: bool,
    /// The numbers of conflicting timelines: those of other histories that were written at the same
    /// time as this one.
    pub rivals: Vec<u32>,
    /// What can be restored from it.
    pub ranges: Vec<Range>,
}

/// A range of a timeline in which every revision can be restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Range {
    /// The first restorable point, which is a full backup.
    pub first: Point,
    /// The last restorable point.
    pub last: Point,
    /// The number of its full backups.
    pub backups: usize,
}

/// A point that can be restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Point {
    /// The revision of the point.
    pub revision: i64,
    /// The time of the point, in milliseconds since 1970.
    pub unix_ms: u64,
}

/// The progress of a standby's download of a full backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Download {
    /// Bytes received so far.
    pub bytes: u64,
    /// The size of the backup in bytes, if known.
    pub total_bytes: Option<u64>,
}

/// The values of [`Standby::state`](Standby#structfield.state).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StandbyState {
    /// The standby waits for a full backup, or copies one.
    Seeding,
    /// The standby applies the changes of its source.
    Following,
    /// The standby is taking over.
    Promoting,
    /// The cluster accepts writes.
    Primary,
    /// The cluster has given up the primary role, and does not follow the new primary yet.
    Fenced,
    /// The cluster was replaced by a forced promotion.
    Diverged,
}

impl StandbyState {
    /// The state's name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            StandbyState::Seeding => "seeding",
            StandbyState::Following => "following",
            StandbyState::Promoting => "promoting",
            StandbyState::Primary => "primary",
            StandbyState::Fenced => "fenced",
            StandbyState::Diverged => "diverged",
        }
    }
}

/// The role of a cluster in a pair of primary and standby.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Standby {
    /// `seeding` until it has copied a full backup, `following`, `promoting`, `fenced` if it has
    /// handed over and does not follow yet, `diverged` if it was replaced by force, or `primary`.
    pub state: String,
    /// The source that this standby follows: the value of `--standby-of`.
    pub of: Option<String>,
    /// The standby's revision.
    pub revision: i64,
    /// The revision that the source had at the last contact.
    pub source_revision: Option<i64>,
    /// When the standby was last fully caught up with its source, in milliseconds since 1970;
    /// absent if this leader does not know.
    pub complete_unix_ms: Option<u64>,
    /// How long the standby may have been behind its source, in milliseconds.
    pub lag_ms: u64,
    /// Why the last attempt to follow has failed.
    pub error: Option<String>,
    /// Why the last promotion under this leader was given up.
    pub promotion_error: Option<String>,
    /// Why the last promotion under this leader went ahead without the last writes of the primary.
    pub forced_because: Option<String>,
    /// The full backup that it is fetching.
    pub download: Option<Download>,
}

impl Archive {
    /// A human-readable description of the archive's state.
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
    /// The parsed state; `None` if only a later release knows it.
    pub fn state(&self) -> Option<StandbyState> {
        use StandbyState::{Diverged, Fenced, Following, Primary, Promoting, Seeding};
        let all = [Seeding, Following, Promoting, Primary, Fenced, Diverged];
        all.into_iter().find(|state| state.name() == self.state)
    }

    /// A human-readable description of the standby's state.
    pub fn in_words(&self) -> String {
        let source = self.of.as_deref().unwrap_or("another cluster");
        let revision = self.revision;

        match self.state() {
            // A primary without a source reports a status only after a forced promotion.
            Some(StandbyState::Primary) if self.of.is_none() => {
                "was promoted by force, and accepts writes".to_owned()
            }
            Some(StandbyState::Primary) => {
                format!("accepts writes, and follows {source} once that takes over")
            }
            Some(StandbyState::Fenced) if self.of.is_some() => {
                format!(
                    "has handed over at revision {revision}, and waits for the new primary at {source}"
                )
            }
            Some(StandbyState::Fenced) => {
                format!("has handed over at revision {revision}, and follows nothing")
            }
            Some(StandbyState::Diverged) => {
                format!("was replaced by force, and has stopped at revision {revision}")
            }
            _ => self.describe_progress(source),
        }
    }

    /// Describes how far this standby has copied `source`.
    fn describe_progress(&self, source: &str) -> String {
        let revision = self.revision;
        let behind = match self.source_revision {
            // The difference is no number of writes, because revisions may have been skipped.
            Some(source_revision) if source_revision > revision => {
                format!(" behind revision {source_revision},")
            }
            // The source's last known revision is stale while the standby cannot follow, so "0
            // behind" would mislead.
            Some(_) if self.error.is_none() => " 0 behind,".to_owned(),
            _ => String::new(),
        };

        // A leader that has never caught up measures only the time since its election.
        let lag = if self.error.is_some() && self.complete_unix_ms.is_none() {
            "unknown".to_owned()
        } else {
            duration(self.lag_ms)
        };

        let preposition = if self.state() == Some(StandbyState::Following) {
            ""
        } else {
            " from"
        };
        format!(
            "{}{preposition} {source}: at revision {revision},{behind} lag {lag}",
            self.state
        )
    }
}
