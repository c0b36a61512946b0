//! The writes that a machine holds, read from its store and its log without asking the node.

use kv_core::Range;
use kv_store::Store;
use kv_wal::{Position, Wal};

/// The number of a write. Each write puts a key of its own, so a history is a list of these
/// numbers.
pub(super) type WriteId = u32;

/// Long enough not to occur in a log entry by chance.
pub(super) const PREFIX: &str = "restores/";
/// The first key after those with the prefix.
const PREFIX_END: &str = "restores0";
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
    /// The applied ones, and those up to the commit mark of the log.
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
        let mark = commit_mark(wal);
        for entry in wal.read(first..end.max(first), usize::MAX)? {
            let write = find_write_id(&entry.payload);
            contents.all.extend(write);
            if mark.is_some_and(|commit_index| entry.position.index <= commit_index) {
                contents.committed.extend(write);
            }
        }
        Ok(contents)
    }
}

/// The index up to which the log says that it is committed. The mark consists of a term and an
/// index. `None` if there is no mark, or if the log does not contain the marked entry.
fn commit_mark(wal: &Wal) -> Option<u64> {
    let mark = wal.committed()?;
    let (term, index) = mark.split_first_chunk()?;
    let marked = Position::new(
        u64::from_le_bytes(*term),
        u64::from_le_bytes(*index.first_chunk()?),
    );
    (wal.position(marked.index) == Some(marked)).then_some(marked.index)
}
