//! Continuous backup to an object store: upload, merging, retention and restore.
//!
//! An *archive* holds full backups and the changes between them. A *timeline* is the part that one
//! cluster wrote, and a *segment* is one numbered upload of its changes. The *head* of a timeline
//! is its newest segment, and a *span* is a run of segments in which no change is missing.
//!
//! ```text
//! URL/0001/                           a timeline: one cluster's part of one history
//!     log/000000000042-000000000042   segment 42: the changes of about a second
//!     log/000000000000-000000000031   segments that were merged, one after the other
//!     backup/REVISION-TIME.db         a full backup in etcd's format, or .db.age
//!     backup/REVISION-TIME.info       its hash, and the segment that it follows; written last
//!     successor                       asks the cluster to stop accepting writes
//! URL/0002/                           the next timeline, begun by a restored or promoted cluster
//! ```
//!
//! **One history.** A segment is created only if its name is free, and contains the hash of the one
//! before it. If two writers race for a name, the loser reads the winner's segment and continues
//! after it. That is safe even if the winner was a deposed leader, because only committed changes
//! are uploaded. Merging frees names again, but never that of the newest segment. So a late writer
//! either gets a conflict, or creates an object that readers ignore because a merged one covers it.
//!
//! **Histories stay apart.** Each segment names its [`WriterIdentity`]. A cluster
//! continues only its own timeline, and deletes only those of its own history.
//!
//! **Verify before deleting.** A merged object is read back before its parts are deleted, and a
//! full backup before those that it replaces.
//!
//! **Nodes need no decryption key.** Headers are not encrypted, and merging only concatenates
//! segments.
//!
//! | module | contents |
//! | --- | --- |
//! | `provider`, `bucket`, `deadline` | URLs and variables; the calls of the object store, and how long they may take |
//! | `retry`, `error_codes` | which requests are retried, and for how long |
//! | `segment`, `encryption` | the bytes of a segment; age |
//! | `timeline` | which objects there are |
//! | `timeline_selection`, `audit` | which timeline a restore takes; whether its newest point can be restored |
//! | `practice_restore` | whether a timeline may come from a mere test of the restore procedure |
//! | `shipper`, `backup` | the upload of segments; the upload of full backups |
//! | `maintenance` | merging and retention |
//! | `log`, `restore`, `restore_point` | read segments in order; the state at a point |
//! | `parent` | tells a restored cluster which history it continues |
//! | `digest` | a hash of the keys of a state |
//! | `head`, `spool` | the newest segment of a timeline; temporary files |
//! | `planted` | deliberate bugs that the simulation must detect |
//! | `successor` | fencing through the archive |

#[macro_use]
mod planted;

mod audit;
mod backup;
mod bucket;
mod deadline;
mod digest;
mod encryption;
mod error;
mod error_codes;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod head;
mod log;
mod maintenance;
mod parent;
mod practice_restore;
mod provider;
mod restore;
mod restore_point;
mod retry;
mod segment;
mod shipper;
mod spool;
mod successor;
mod timeline;
mod timeline_clock;
mod timeline_selection;

// `Cluster` is what a `Shipper` needs from the leader. `Shipped` is the outcome of one step.
pub use audit::{AuditResult, Auditor};
pub use backup::BackupInfo;
pub use bucket::{Archive, is_archive_url, is_url};
pub use digest::Digest;
// `Identities` are age's private keys, and `Recipients` its public keys.
pub use encryption::{Encryptor, Identities, Recipients, is_encrypted};
pub use error::ArchiveError;
pub use head::Head;
pub use log::LogReader;
pub use parent::ParentHistory;
// Earlier timelines that a restore, recovery or rollback has abandoned, but that may also have
// the point to restore. "Alternative" ones are those whose servers the new cluster has not
// taken over.
pub use practice_restore::{alternative_timelines, superseded_timelines};
// A `Point` selects the state to restore, and `Restored` is that state.
pub use restore::{Point, Progress, Restored, timeline_for};
// The revision and time that a restore has reached or can reach.
pub use restore_point::Reached;
pub use segment::{Header, Segment, WriterIdentity};
pub use shipper::{Cluster, MISSING_ENCRYPTION_KEY, Shipped, Shipper};
pub use spool::scratch_file;
pub use successor::{Fence, Successor};
pub use timeline::{Span, Timeline};
pub use timeline_selection::{highest_revision, upcoming_timeline};
