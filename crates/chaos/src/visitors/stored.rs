//! Reads and removes the names of a run directly in the store, so that the checks do not depend on
//! the web app that they test. `webapp/src/keys.rs` describes the keys.
//!
//! During a chaos run, simulated visitors register names through the form of the example web app.

use std::collections::BTreeSet;

use anyhow::Context;
use kv_client::{Client, prefix_end};
use kv_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use kv_proto::mvccpb::KeyValue;
use quorate_checkers::wire;

use super::history::{NameEntry, StoredName, StoredNames};
use crate::cluster::retry;

/// The beginning of all names that runs register. Real users' names may begin with it too.
pub(super) const NAME_PREFIX: &str = "chaos-";
const BY_NAME_PREFIX: &str = "names/by-name/";
const NEWEST_FIRST_PREFIX: &str = "names/by-time/";
const OLDEST_FIRST_PREFIX: &str = "names/by-time-asc/";
const KEYS_PER_READ: i64 = 1_000;
/// By default, a store allows 128 operations in a transaction. A name has three keys, so a
/// multiple of three deletes them in the same transaction.
const DELETIONS_PER_TXN: usize = 120;

/// The keys that hold some names, at one revision.
struct Snapshot {
    revision: i64,
    /// The primary key of each name, below `BY_NAME_PREFIX`.
    entries: Vec<(KeyValue, NameEntry)>,
    /// The rows of the newest-first index.
    index: Vec<(KeyValue, NameEntry)>,
}

pub(super) async fn read(client: &Client, names: &BTreeSet<String>) -> anyhow::Result<StoredNames> {
    let snapshot = retry(|| read_snapshot(client, names)).await?;

    let mut stored = StoredNames {
        revision: snapshot.revision.cast_unsigned(),
        index: snapshot.index.into_iter().map(|(_, entry)| entry).collect(),
        ..StoredNames::default()
    };
    for (kv, entry) in snapshot.entries {
        let stored_name = StoredName {
            registered_at: entry.registered_at,
            revision: kv.create_revision.cast_unsigned(),
            version: kv.version.cast_unsigned(),
        };
        stored.names.insert(entry.name, stored_name);
    }
    Ok(stored)
}

/// Removes exactly these names, and their rows in both indexes.
pub(super) async fn remove(client: &Client, names: &BTreeSet<String>) -> anyhow::Result<()> {
    let snapshot = retry(|| read_snapshot(client, names)).await?;

    let mut keys = Vec::new();
    for (kv, entry) in &snapshot.entries {
        keys.push((&entry.name, wire::text(&kv.key)));
    }
    for (kv, entry) in &snapshot.index {
        keys.extend(oldest_first_key(&wire::text(&kv.key)).map(|key| (&entry.name, key)));
        keys.push((&entry.name, wire::text(&kv.key)));
    }
    // Sorting by name puts the keys of each name next to each other.
    keys.sort();

    for batch in keys.chunks(DELETIONS_PER_TXN) {
        let txn = TxnRequest {
            success: batch.iter().map(|(_, key)| delete_op(key)).collect(),
            ..TxnRequest::default()
        };
        retry(|| async { Ok(client.txn(txn.clone()).await?) }).await?;
    }
    Ok(())
}

fn delete_op(key: &str) -> RequestOp {
    let request = DeleteRangeRequest {
        key: key.to_owned().into(),
        ..DeleteRangeRequest::default()
    };
    RequestOp {
        request: Some(request_op::Request::RequestDeleteRange(request)),
    }
}

/// The key of the same row in the oldest-first index, whose hexadecimal digits are inverted. `None`
/// if the key does not have the format of the newest-first index.
fn oldest_first_key(newest_first_key: &str) -> Option<String> {
    let digits = newest_first_key.strip_prefix(NEWEST_FIRST_PREFIX)?.chars();
    let inverted: Option<String> = digits
        .map(|digit| char::from_digit(15 - digit.to_digit(16)?, 16))
        .collect();
    Some(format!("{OLDEST_FIRST_PREFIX}{}", inverted?))
}

async fn read_snapshot(client: &Client, names: &BTreeSet<String>) -> anyhow::Result<Snapshot> {
    // This read only gets the current revision, at which all following reads are made.
    let any_key = RangeRequest {
        key: BY_NAME_PREFIX.into(),
        ..RangeRequest::default()
    };
    let revision = client
        .range(any_key)
        .await?
        .header
        .context("the response has no header")?
        .revision;

    let mut entries = scan_entries_for_names(
        client,
        &format!("{BY_NAME_PREFIX}{NAME_PREFIX}"),
        revision,
        names,
    )
    .await?;
    // The scan selects keys by the name in their value. Keep only those whose key has that name.
    entries.retain(|(kv, entry)| kv.key == format!("{BY_NAME_PREFIX}{}", entry.name));
    let index = scan_entries_for_names(client, NEWEST_FIRST_PREFIX, revision, names).await?;
    Ok(Snapshot {
        revision,
        entries,
        index,
    })
}

/// The keys below `prefix` whose value is an entry for one of `names`.
async fn scan_entries_for_names(
    client: &Client,
    prefix: &str,
    revision: i64,
    names: &BTreeSet<String>,
) -> anyhow::Result<Vec<(KeyValue, NameEntry)>> {
    let mut request = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()),
        limit: KEYS_PER_READ,
        revision,
        ..RangeRequest::default()
    };

    let mut entries = Vec::new();
    loop {
        let response = client.range(request.clone()).await?;
        for kv in &response.kvs {
            if let Ok(entry) = serde_json::from_slice::<NameEntry>(&kv.value)
                && names.contains(&entry.name)
            {
                entries.push((kv.clone(), entry));
            }
        }

        // The next page starts at the smallest key after the last one: that key plus a zero byte.
        match response.kvs.last() {
            Some(last) if response.more => request.key = [&last.key[..], &[0]].concat().into(),
            _ => return Ok(entries),
        }
    }
}
