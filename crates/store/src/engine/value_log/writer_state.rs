//! The state behind the engine's writer lock: pending writes, and the progress of `clean`,
//! `rebuild` and `checkpoint`.
//!
//! Cleaning moves live values out of files with garbage. A rebuild replaces the index in sled, and
//! a checkpoint replaces the manifest, a file with a second copy of the index.

use std::{
    collections::BTreeSet,
    ops::Bound,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{digest::IndexDigest, files::ValueAppender, manifest::Manifest};
use crate::engine::Engine;

/// Maximum age of pending writes. If the process is killed, they are replayed from the log.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);

/// State that only the writer needs.
pub(super) struct WriterState {
    /// False until the state that was read at startup has been verified.
    pub(super) may_change_files: bool,
    /// Whether sled and the manifest described the same state when the engine opened.
    pub(super) copies_agreed_at_open: bool,
    pub(super) appender: ValueAppender,
    /// `None` if the file does not describe the committed state.
    pub(super) manifest: Option<Manifest>,
    /// The hash of all index entries after the next commit.
    pub(super) digest: IndexDigest,
    /// Size on disk of the index.
    pub(super) sled_disk_bytes: u64,
    /// Bytes of the keys and values that were written since the last commit.
    pub(super) pending_bytes: u64,
    /// When the oldest uncommitted write was made; `None` if there is none.
    pub(super) pending_since: Option<Instant>,
    /// Bytes of all index entries after the next commit, without garbage.
    pub(super) index_entry_bytes: u64,
    /// Size on disk of the index right after its last rebuild; 0 if it was not rebuilt since the
    /// engine opened.
    pub(super) sled_disk_bytes_after_rebuild: u64,
    /// The cleaning in progress, if any.
    pub(super) cleaning: Option<CleaningProgress>,
    /// The rebuild in progress, if any.
    pub(super) rebuild: Option<RebuildProgress>,
    /// The checkpoint in progress, if any.
    pub(super) checkpoint: Option<CheckpointProgress>,
    pub(super) cleaning_mode: CleaningMode,
    /// Whether the index must be replaced regardless of its size.
    pub(super) needs_rebuild: bool,
    /// Whether the manifest must be replaced regardless of its size.
    pub(super) needs_checkpoint: bool,
}

impl WriterState {
    pub(super) fn new(
        appender: ValueAppender,
        index_entry_bytes: u64,
        digest: IndexDigest,
    ) -> WriterState {
        WriterState {
            may_change_files: false,
            copies_agreed_at_open: false,
            appender,
            manifest: None,
            digest,
            sled_disk_bytes: 0,
            pending_bytes: 0,
            pending_since: None,
            index_entry_bytes,
            sled_disk_bytes_after_rebuild: 0,
            cleaning: None,
            rebuild: None,
            checkpoint: None,
            cleaning_mode: CleaningMode::Normal,
            needs_rebuild: false,
            needs_checkpoint: false,
        }
    }

    pub(super) fn record_pending_write(&mut self, bytes: u64) {
        self.pending_bytes += bytes;
        self.pending_since.get_or_insert_with(Instant::now);
    }

    /// Time until the next commit is due; `None` if nothing is pending.
    pub(super) fn time_until_commit(&self) -> Option<Duration> {
        self.pending_since
            .map(|since| COMMIT_INTERVAL.saturating_sub(since.elapsed()))
    }
}

/// Which files are worth cleaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CleaningMode {
    /// As many as it takes to keep garbage below `clean::tolerated_garbage_bytes`.
    Normal,
    /// Every file up to this number that contains garbage.
    Defragment { last_file: u32 },
}

/// Files that are being cleaned.
pub(super) struct CleaningProgress {
    pub(super) files: BTreeSet<u32>,
    /// The key at which the search for their live values continues; `None` once it is finished.
    pub(super) cursor: Option<Bound<Bytes>>,
}

/// An index that is being built. It contains all entries of the live one up to `cursor`, and
/// possibly more.
pub(super) struct RebuildProgress {
    pub(super) index: Arc<dyn Engine>,
    /// Where to continue copying; `None` once all entries are copied.
    pub(super) cursor: Option<Bound<Bytes>>,
}

/// The next manifest, while it is being written.
pub(super) struct CheckpointProgress {
    pub(super) manifest: Manifest,
    /// Where to continue copying; `None` once all entries are copied.
    pub(super) cursor: Option<Bound<Bytes>>,
    /// The size of `manifest` at its last sync.
    pub(super) synced_bytes: u64,
}
