//! Standbys: clusters that copy another one, until they are promoted and take over.
//! [`crate::State`] applies these changes in `copy.rs`.
//!
//! The *primary* is the cluster that accepts writes. A *standby* rejects them, and replicates its
//! *source*: the primary, or the primary's archive. A standby is *seeding* until it has copied a
//! full backup.
//!
//! A *promotion* makes the standby the primary, and a *cutover* is one attempt at it. A planned
//! promotion first *fences* the old primary, which stops accepting writes for its successor. A
//! forced promotion proceeds without the old primary, and skips the revisions that it may have
//! issued. The old primary has then *diverged*: it may have writes that its successor lacks.

use std::collections::BTreeMap;

use bincode::Options;
use serde::{Deserialize, Serialize};

use crate::{AuthMetadata, Record, Revision, nesting::decode_limited};

/// The cluster that a standby copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// The source's cluster ID.
    pub cluster_id: u64,
    /// The revision of the backup with which the copy begins. Before it is reached, keys are
    /// missing. Negative in a cluster that has accepted writes until it was fenced, see
    /// [`Source::fenced`].
    pub backup_revision: i64,
    /// The ID of the cutover in progress; 0 for none. Only that cutover can promote the standby.
    pub cutover: u64,
}

/// The number of revisions in an *era*, or *epoch*. Only a skip takes a cluster to a later one.
pub const ERA_REVISIONS: i64 = 1_000_000_000_000;

/// The `backup_revision` of a cluster that was replaced by force.
const DIVERGED_SENTINEL: i64 = -1;
/// The `backup_revision` of a fenced cluster with token 0. Each greater token is stored as the next
/// lower value.
const FIRST_TOKEN_SENTINEL: i64 = DIVERGED_SENTINEL - 1;
const LAST_TOKEN_SENTINEL: i64 = FIRST_TOKEN_SENTINEL - u32::MAX as i64;
/// The `backup_revision` of a fenced cluster whose successor is known to have taken over.
const SUCCEEDED_SENTINEL: i64 = LAST_TOKEN_SENTINEL - 1;
/// The `cutover` that marks a [`StandbyChange::Begin`] as a [`StandbyChange::redirect`].
const REDIRECT_SENTINEL: u64 = u64::MAX;

impl Source {
    /// The ID of a cutover that goes ahead even if the source does not stop its writes.
    pub const FORCED: u64 = u64::MAX - 1;

    /// The source of a cluster that stops its writes so that `successor` can take over, and can
    /// then follow it. `token` names the attempt: the successor waits until the stream of changes
    /// shows this source, because then it has the last write.
    pub fn fenced(successor: u64, token: u32) -> Source {
        Source {
            cluster_id: successor,
            backup_revision: FIRST_TOKEN_SENTINEL - i64::from(token),
            cutover: 0,
        }
    }

    /// The source of a fenced cluster once it has seen that `successor` has taken over.
    pub fn succeeded(successor: u64) -> Source {
        Source {
            cluster_id: successor,
            backup_revision: SUCCEEDED_SENTINEL,
            cutover: 0,
        }
    }

    /// The source of a cluster that `successor` has replaced by force. It may have writes that the
    /// successor lacks, so it cannot follow.
    pub const fn diverged(successor: u64) -> Source {
        Source {
            cluster_id: successor,
            backup_revision: DIVERGED_SENTINEL,
            cutover: 0,
        }
    }

    /// Whether it is [`Source::fenced`], [`Source::succeeded`] or [`Source::diverged`].
    pub fn is_fenced(&self) -> bool {
        self.backup_revision < 0
    }

    /// Whether it is [`Source::fenced`]. Such a cluster may have writes that its successor still
    /// lacks.
    pub fn awaits_successor(&self) -> bool {
        (LAST_TOKEN_SENTINEL..=FIRST_TOKEN_SENTINEL).contains(&self.backup_revision)
    }

    /// Whether it is [`Source::diverged`].
    pub fn has_diverged(&self) -> bool {
        self.backup_revision == DIVERGED_SENTINEL
    }
}

/// Changes of a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyChange {
    /// Makes an empty cluster a standby.
    Begin(Source),
    /// Adds what the source has written.
    Copy(Copied),
    /// Begins a cutover, instead of any earlier one.
    Cutover {
        /// The cutover's ID, not 0.
        id: u64,
    },
    /// Ends a cutover without a promotion.
    Abandon {
        /// The cutover's ID.
        id: u64,
    },
    /// Ends the standby: the cluster accepts writes from now on.
    Promote {
        /// The ID of the cutover.
        id: u64,
        /// The revision that the standby must have reached.
        revision: i64,
    },
}

/// A batch of data that a standby has copied from its source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// Complete revisions, in order. Those that the standby already has are skipped, so a copy can
    /// be repeated.
    pub records: Vec<(Revision, Record)>,
    /// The revision of the source after them.
    pub revision: i64,
    /// The compacted revision of the source, see [`crate::State::compacted`].
    pub compacted: i64,
    /// The TTLs of all leases by ID; `None` leaves the leases unchanged. A lease that is not listed
    /// is removed if it has no keys. Otherwise it gets the longest TTL, because etcd also keeps
    /// keys whose lease is gone.
    pub leases: Option<BTreeMap<i64, i64>>,
    /// Settings, users and roles, if this copy contains them. They replace the existing ones.
    pub auth: Option<Vec<AuthMetadata>>,
}

impl Copied {
    /// Whether it skips to the beginning of an era and compacts all history, as the forced
    /// promotions of releases up to 0.1.6 do.
    pub(crate) fn is_era_start(&self) -> bool {
        let era_start = self.revision / ERA_REVISIONS * ERA_REVISIONS;
        let skip = Copied {
            revision: era_start,
            compacted: era_start,
            ..Copied::default()
        };
        era_start > 0 && *self == skip
    }
}

fn bincode_options() -> impl Options {
    bincode::DefaultOptions::new()
        .with_limit(StandbyChange::BYTES_MAX)
        .reject_trailing_bytes()
}

impl StandbyChange {
    /// The maximum size of an encoded change. Together with its caller, it must fit into an entry
    /// of the log. The deletion of half a million keys fits in.
    pub const BYTES_MAX: u64 = 31 << 20;

    /// Replaces the source of a standby, or gives one to an empty cluster. With a fenced source, it
    /// makes any cluster a standby. Releases without redirection take it for a
    /// [`StandbyChange::Begin`], so it must not be proposed while a member runs one of them.
    pub fn redirect(source: Source) -> StandbyChange {
        StandbyChange::Begin(Source {
            cutover: REDIRECT_SENTINEL,
            ..source
        })
    }

    /// The source that [`StandbyChange::redirect`] was given; `None` for any other change.
    pub fn redirection(&self) -> Option<Source> {
        match self {
            StandbyChange::Begin(source) if source.cutover == REDIRECT_SENTINEL => Some(Source {
                cutover: 0,
                ..*source
            }),
            _ => None,
        }
    }

    /// Encodes the change for a request to a node. `None` if it exceeds
    /// [`StandbyChange::BYTES_MAX`].
    pub fn to_bytes(&self) -> Option<Vec<u8>> {
        bincode_options().serialize(self).ok()
    }

    /// Decodes the result of [`StandbyChange::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Option<StandbyChange> {
        decode_limited(bytes, StandbyChange::BYTES_MAX).ok()
    }
}

/// Why a change of a standby, or a request to it, was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StandbyError {
    /// The cluster is a standby.
    #[error("quorate: this cluster is a standby: it can be used once it has been promoted")]
    NotPromoted,
    /// The cluster is not a standby.
    #[error("quorate: this cluster is not a standby")]
    NotStandby,
    /// Only a new cluster can become a standby.
    #[error("quorate: this cluster already contains data, so it cannot become a standby")]
    NotEmpty,
    /// The copied data are invalid, or do not follow the existing ones.
    #[error("quorate: the copied data is invalid")]
    Invalid,
    /// The standby has not reached the revision at which it is to be promoted, or is past it.
    #[error("quorate: the standby is at another revision")]
    OtherRevision,
    /// Another cutover has begun since.
    #[error("quorate: another cutover has begun")]
    OtherCutover,
}
