//! The writes that a machine holds, read from its store and its log without asking the node.

use kv_core::Range;
use kv_store::Store;
use kv_wal::{Position, Wal};

/// The number of a write. Each write puts a different key, so a history is a list of these
/// numbers.
pub(super) type WriteId = u32;

/// The prefix of all keys. It is long enough not to occur in a log entry by chance.
pub(super) const PREFIX: &str = "restores/";
/// The first key after those with the prefix.
const PREFIX_END: &str = "restores0";
/// The number of digits of the `WriteId` in a key.
const DIGITS: usize = 5;

pub(super) fn write_key(write: WriteId) -> String {
    format!("{PREFIX}{write:0DIGITS$}")
}

/// The write whose key is in these bytes, which are a key or a log entry.
pub(super) fn find_write_id(bytes: &[u8]) -> Option<WriteId> {
    let mut windows = bytes.windows(PREFIX.len() + DIGITS);
    let digits = windows.find_map(|window| window.strip_prefix(PREFIX.as_bytes()))?;
    str::from_utf8(digits).ok()?.parse().ok()
}

/// The number of writes with which both histories begin.
pub(super) fn common_prefix_len(left: &[WriteId], right: &[WriteId]) -> usize {
    left.iter()
        .zip(right)
        .take_while(|(left, right)| left == right)
        .count()
}

/// Whether neither history continues the other.
pub(super) fn have_diverged(left: &[WriteId], right: &[WriteId]) -> bool {
    common_prefix_len(left, right) < left.len().min(right.len())
}

/// The writes of one machine, each list in the order of revisions.
#[derive(Debug, Default)]
pub(super) struct StoredWrites {
    /// In the store.
    pub applied: Vec<WriteId>,
    /// The applied ones, and those in the log up to its stored commit index.
    pub committed: Vec<WriteId>,
    /// The committed ones, and the rest of the log.
    pub all: Vec<WriteId>,
    /// The last entry of the log, which need not be a write.
    pub log_end: Option<Position>,
}

impl StoredWrites {
    pub(super) fn read(wal: &Wal, store: &Store) -> anyhow::Result<StoredWrites> {
        let range = Range {
            key: PREFIX.into(),
            range_end: PREFIX_END.into(),
            keys_only: true,
            ..Range::default()
        };
        let mut stored = store.range(&range)?.result.kvs;
        stored.sort_by_key(|kv| kv.mod_revision);
        let applied: Vec<WriteId> = stored
            .iter()
            .filter_map(|kv| find_write_id(&kv.key))
            .collect();

        let mut contents = StoredWrites {
            committed: applied.clone(),
            all: applied.clone(),
            applied,
            log_end: wal.last(),
        };

        let first = store.applied().map_or(0, |point| point.index + 1);
        let end = wal.last().map_or(0, |last| last.index + 1);
        let commit_index = stored_commit_index(wal);
        for entry in wal.read(first..end.max(first), usize::MAX)? {
            let write = find_write_id(&entry.payload);
            contents.all.extend(write);
            if commit_index.is_some_and(|commit_index| entry.position.index <= commit_index) {
                contents.committed.extend(write);
            }
        }
        Ok(contents)
    }
}

/// The index up to which the log says that it is committed. `None` if the log has no commit
/// position, or does not contain the entry at that position.
fn stored_commit_index(wal: &Wal) -> Option<u64> {
    // The position is encoded as a term and an index, each a little-endian `u64`.
    let encoded = wal.committed()?;
    let (term, index) = encoded.split_first_chunk()?;
    let position = Position::new(
        u64::from_le_bytes(*term),
        u64::from_le_bytes(*index.first_chunk()?),
    );
    (wal.position(position.index) == Some(position)).then_some(position.index)
}
