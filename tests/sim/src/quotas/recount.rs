//! Compares the usage that a node reports for its quotas with the records in its store.

use anyhow::ensure;
use bytes::Bytes;
use kv_core::{KeyUsage, KeyValue, Range, Record, WRITE_OVERHEAD_BYTES, prefix_end};
use kv_store::{HistoryLimits, Store};

/// A checksum of all quotas and their usage. Fails if a usage differs from its recount.
pub(crate) fn verified_checksum(store: &Store) -> anyhow::Result<u32> {
    let mut checksum = 0;
    for status in store.with_state(kv_core::State::quota_statuses) {
        let prefix = &status.quota.prefix;
        let reported = status.usage;
        let indexed = store.with_state(|state| state.prefix_usage(prefix));
        let recounted = recount(store, prefix)?;
        ensure!(
            reported == recounted && indexed == recounted,
            "{prefix:?} has {recounted:?}, but its quota has {reported:?} and the index {indexed:?}"
        );

        let description = format!("{:?} {reported:?}", status.quota);
        checksum = crc32c::crc32c_append(checksum, description.as_bytes());
    }
    Ok(checksum)
}

/// Adds up the values at the compacted revision and all later writes.
fn recount(store: &Store, prefix: &Bytes) -> anyhow::Result<KeyUsage> {
    // Before the first compaction, start at revision 1, because reading at 0 returns the current
    // values.
    let oldest_revision = store.compacted().max(1);
    let oldest_values = read_prefix(store, prefix, oldest_revision)?;
    let mut records: Vec<Record> = oldest_values.into_iter().map(Record::Put).collect();

    let limits = HistoryLimits {
        bytes_max: usize::MAX,
        records_max: usize::MAX,
    };
    let history = store.history(oldest_revision + 1, |key| key.starts_with(prefix), limits)?;
    records.extend(history.records.into_iter().map(|(_, record)| record));

    Ok(KeyUsage {
        bytes: records.iter().map(usage_bytes).sum(),
        keys: read_prefix(store, prefix, store.revision())?.len() as u64,
    })
}

fn read_prefix(store: &Store, prefix: &Bytes, revision: i64) -> anyhow::Result<Vec<KeyValue>> {
    let range = Range {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        revision,
        ..Range::default()
    };
    Ok(store.range(&range)?.result.kvs)
}

fn usage_bytes(record: &Record) -> u64 {
    let value_bytes = match record {
        Record::Put(kv) => kv.value.len(),
        Record::Delete { .. } => 0,
    };
    (record.key().len() + value_bytes) as u64 + WRITE_OVERHEAD_BYTES
}
