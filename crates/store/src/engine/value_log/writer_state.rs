//! The state behind the engine's writer lock: pending writes, and the progress of `clean`,
//! `rebuild` and `checkpoint`.

use std::{
    collections::BTreeSet,
    ops::Bound,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{digest::Digest, files::Tail, manifest::Manifest};
use crate::engine::Engine;

/// Maximum age of pending writes. If the process is killed, they are replayed from the log.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);

/// State that only the writer needs.
pub(super) struct WriterState {
    /// False while the engine is only a candidate, see `open`.
    pub(super) is_adopted: bool,
    /// Whether both copies of the index agreed at the start.
    pub(super) is_confirmed: bool,
    pub(super) tail: Tail,
    /// `None` if the file does not describe the committed state.
    pub(super) manifest: Option<Manifest>,
    /// The digest of the index after the next commit.
    pub(super) digest: Digest,
    /// Size on disk of the index.
    pub(super) sled_bytes: u64,
    pub(super) pending_bytes: u64,
    pub(super) pending_since: Option<Instant>,
    /// Bytes of all index entries after the next commit, without garbage.
    pub(super) index_bytes: u64,
    /// Size on disk of the index right after its last rebuild; 0 if it was not rebuilt since the
    /// engine opened.
    pub(super) index_began_with_bytes: u64,
    pub(super) cleaning: Option<Cleaning>,
    pub(super) rebuilding: Option<Rebuilding>,
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) effort: Effort,
    /// Whether the index, or the manifest, is to be replaced whatever its size.
    pub(super) wants_rebuild: bool,
    pub(super) wants_checkpoint: bool,
}

impl WriterState {
    pub(super) fn new(tail: Tail, index_bytes: u64, digest: Digest) -> WriterState {
        WriterState {
            is_adopted: false,
            is_confirmed: false,
            tail,
            manifest: None,
            digest,
            sled_bytes: 0,
            pending_bytes: 0,
            pending_since: None,
            index_bytes,
            index_began_with_bytes: 0,
            cleaning: None,
            rebuilding: None,
            checkpoint: None,
            effort: Effort::Usual,
            wants_rebuild: false,
            wants_checkpoint: false,
        }
    }

    pub(super) fn wrote(&mut self, bytes: u64) {
        self.pending_bytes += bytes;
        self.pending_since.get_or_insert_with(Instant::now);
    }

    /// Time until the next commit is due; `None` if nothing is pending.
    pub(super) fn commit_due_in(&self) -> Option<Duration> {
        self.pending_since
            .map(|since| COMMIT_INTERVAL.saturating_sub(since.elapsed()))
    }
}

/// Which files are worth cleaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    /// As many as it takes to keep garbage below `clean::tolerated_bytes`.
    Usual,
    /// Every file up to this number that contains garbage.
    Thorough { through: u32 },
}

/// Files that are being cleaned.
pub(super) struct Cleaning {
    pub(super) files: BTreeSet<u32>,
    /// Where to continue the walk; `None` at its end.
    pub(super) next: Option<Bound<Bytes>>,
}

/// An index that is being built. It contains all entries of the live one up to `next`, and possibly
/// more.
pub(super) struct Rebuilding {
    pub(super) index: Arc<dyn Engine>,
    pub(super) next: Option<Bound<Bytes>>,
}

/// The next manifest, while it is being written.
pub(super) struct Checkpoint {
    pub(super) manifest: Manifest,
    /// Where to continue copying; `None` once all entries are copied.
    pub(super) next: Option<Bound<Bytes>>,
    pub(super) synced_bytes: u64,
}
