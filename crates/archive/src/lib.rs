//! Continuous backup to an object store: upload, merging, retention and restore.
//!
//! ```text
//! URL/0001/                       a timeline: what one cluster has of one history. A restored or promoted one begins the next
//!     log/000000000042-000000000042   segment 42: the changes of about a second
//!     log/000000000000-000000000031   segments that were merged, one after the other
//!     backup/REVISION-TIME.db         a full backup in etcd's format, or .db.age
//!     backup/REVISION-TIME.info       its hash, and the segment after which it continues; written last
//!     successor                       asks the cluster to stop accepting writes
//! ```
//!
//! **One history.** A segment is created only if its name is free, and contains the hash of the one
//! before it. Of two writers, one gets the name, and the other reads what is there and continues
//! after it. That is right even if the first was a deposed leader, because only committed changes
//! are uploaded. Merging frees names again, but never that of the newest segment, so a late writer
//! either meets that, or leaves an object that a merged one covers, and that readers ignore.
//!
//! **Histories stay apart.** Each segment names its [`internals::Writer`]. A cluster continues only
//! its own timeline, and deletes only those of its own history.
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
//! | `choice`, `audit` | which timeline a restore takes; whether its newest point can be restored |
//! | `practice` | whether a timeline may be that of a practice restore |
//! | `ship`, `backup` | upload segments, and full backups |
//! | `upkeep` | merging and retention |
//! | `log`, `restore`, `reached` | read segments in order; the state at a point |
//! | `parent` | tells a restored cluster which history it continues |
//! | `digest` | a hash of the keys of a state |
//! | `successor` | fencing through the archive |

#[macro_use]
mod planted;

mod audit;
mod backup;
mod bucket;
mod choice;
mod deadline;
mod digest;
mod encryption;
mod error;
mod error_codes;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod head;
mod log;
mod parent;
mod practice;
mod provider;
mod reached;
mod restore;
mod retry;
mod segment;
mod ship;
mod spool;
mod successor;
mod timeline;
mod times;
mod upkeep;

pub use backup::BackupInfo;
pub use bucket::{Archive, is_archive_url, is_url};
pub use digest::Digest;
pub use encryption::{Encryptor, Identities, Recipients, is_encrypted};
pub use error::ArchiveError;
pub use head::Head;
pub use log::LogReader;
pub use reached::Reached;
pub use restore::{Point, Progress, Restored};
pub use segment::{Header, Segment};
pub use ship::{Cluster, Shipped, Shipper};
pub use spool::scratch_file;
pub use successor::Successor;
pub use timeline::{Span, Timeline};

/// For the other crates of Quorate. It changes without notice.
#[doc(hidden)]
pub mod internals {
    pub use crate::audit::{Audit, Auditor};
    pub use crate::bucket::replace_store;
    pub use crate::choice::upcoming;
    pub use crate::parent::Parent;
    pub use crate::practice::{alternatives, superseded};
    pub use crate::restore::timeline_for;
    pub use crate::segment::Writer;
    pub use crate::ship::NOT_ENCRYPTING;
    pub use crate::successor::Fence;
}
