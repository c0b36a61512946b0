//! The end of etcd's log, to find out whether its database is complete. etcd writes the database up
//! to 100 ms later than it acknowledges a write.
//!
//! ```text
//! file   = { length u64 LE, record, padding to 8 bytes }*, zeros
//! record = type, checksum, data       a protobuf message, like the entry in its data
//! ```

use std::{fs, io, path::Path};

use bytes::Bytes;
use prost::Message;

/// The type of a record that contains an entry.
const ENTRY_RECORD_TYPE: i64 = 2;
/// The type of a Raft entry that does not change the membership.
const NORMAL_ENTRY_TYPE: i32 = 0;
const LENGTH_BYTES: usize = 8;
/// Clears the highest byte of a length field, which describes the padding.
const LENGTH_MASK: u64 = u64::MAX >> 8;

#[derive(Clone, PartialEq, Message)]
struct WalRecord {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct RaftEntry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    /// Empty in the entry that a new leader appends. That entry is not a write, and may never be
    /// committed if the whole cluster stops.
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// The index of the last write in a log directory; 0 if there is none.
///
/// # Errors
/// If the files cannot be read.
pub fn last_index(dir: &Path) -> io::Result<u64> {
    let files = fs::read_dir(dir)?.map(|file| file.map(|file| file.path()));
    let mut files: Vec<_> = files.collect::<io::Result<_>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "wal"));

    // File names begin with a sequence number. The last file may not contain a write yet.
    files.sort();
    for file in files.iter().rev() {
        if let Some(index) = last_write_index(fs::read(file)?.into()) {
            return Ok(index);
        }
    }
    Ok(0)
}

/// Stops at the first incomplete record, which a crash can leave.
fn last_write_index(mut file: Bytes) -> Option<u64> {
    let mut last = None;
    while let Some(length) = file.first_chunk::<LENGTH_BYTES>() {
        let length = (u64::from_le_bytes(*length) & LENGTH_MASK) as usize;
        if length == 0 {
            break;
        }
        let end = LENGTH_BYTES + length;
        let padded_end = end.next_multiple_of(LENGTH_BYTES);
        if padded_end > file.len() {
            break;
        }

        let Ok(record) = WalRecord::decode(file.slice(LENGTH_BYTES..end)) else {
            break;
        };
        if record.kind == ENTRY_RECORD_TYPE
            && let Ok(entry) = RaftEntry::decode(record.data)
        {
            let is_write = entry.kind == NORMAL_ENTRY_TYPE && !entry.data.is_empty();
            last = if is_write {
                Some(entry.index)
            } else {
                // This entry overwrites any entries at or after its index, so the last write can be
                // at most the entry before it.
                last.map(|last: u64| last.min(entry.index.saturating_sub(1)))
            };
        }

        file = file.split_off(padded_end);
    }
    last
}
