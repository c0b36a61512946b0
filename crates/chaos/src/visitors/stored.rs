//! Reads and removes the names of a run directly in the store, so that a faulty web app cannot
//! vouch for itself. `webapp/src/keys.rs` describes the keys.

use std::collections::BTreeSet;

use anyhow::Context;
use kv_client::{Client, prefix_end};
use kv_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use kv_proto::mvccpb::KeyValue;
use quorate_checkers::wire::text;

use super::history::{Entry, StoredName, StoredNames};
use crate::cluster::retry;

/// The beginning of all names that runs register. Other visitors may use it too.
pub(super) const NAME_PREFIX: &str = "chaos-";
const BY_NAME: &str = "names/by-name/";
const NEWEST_FIRST: &str = "names/by-time/";
const OLDEST_FIRST: &str = "names/by-time-asc/";
const KEYS_PER_READ: i64 = 1_000;
/// By default, a store allows 128 operations in a transaction. A multiple of three keeps the keys
/// of a name together.
const DELETIONS_PER_TXN: usize = 120;

/// The keys that hold some names, at one revision.
struct Snapshot {
    revision: i64,
    entries: Vec<(KeyValue, Entry)>,
    index: Vec<(KeyValue, Entry)>,
}

pub(super) async fn read(client: &Client, names: &BTreeSet<String>) -> anyhow::Result<StoredNames> {
    let snapshot = retry(|| snapshot(client, names)).await?;
    let mut stored = StoredNames {
        revision: snapshot.revision.cast_unsigned(),
        index: snapshot.index.into_iter().map(|(_, entry)| entry).collect(),
        ..StoredNames::default()
    };
    for (kv, entry) in snapshot.entries {
        let found = StoredName {
            registered_at: entry.registered_at,
            revision: kv.create_revision.cast_unsigned(),
            version: kv.version.cast_unsigned(),
        };
        stored.names.insert(entry.name, found);
    }
    Ok(stored)
}

/// Removes exactly these names, and their rows in both indexes.
pub(super) async fn remove(client: &Client, names: &BTreeSet<String>) -> anyhow::Result<()> {
    let snapshot = retry(|| snapshot(client, names)).await?;
    let mut keys = Vec::new();
    for (kv, entry) in &snapshot.entries {
        keys.push((&entry.name, text(&kv.key)));
    }
    for (kv, entry) in &snapshot.index {
        keys.extend(oldest_first_key(&text(&kv.key)).map(|key| (&entry.name, key)));
        keys.push((&entry.name, text(&kv.key)));
    }
    keys.sort();

    for batch in keys.chunks(DELETIONS_PER_TXN) {
        let txn = TxnRequest {
            success: batch.iter().map(|(_, key)| deletion(key)).collect(),
            ..TxnRequest::default()
        };
        retry(|| async { Ok(client.txn(txn.clone()).await?) }).await?;
    }
    Ok(())
}

fn deletion(key: &str) -> RequestOp {
    let request = DeleteRangeRequest {
        key: key.to_owned().into(),
        ..DeleteRangeRequest::default()
    };
    RequestOp {
        request: Some(request_op::Request::RequestDeleteRange(request)),
    }
}

/// The counterpart of a row in the other index, whose hexadecimal digits are inverted.
fn oldest_first_key(newest_first_key: &str) -> Option<String> {
    let digits = newest_first_key.strip_prefix(NEWEST_FIRST)?.chars();
    let inverted: Option<String> = digits
        .map(|digit| char::from_digit(15 - digit.to_digit(16)?, 16))
        .collect();
    Some(format!("{OLDEST_FIRST}{}", inverted?))
}

async fn snapshot(client: &Client, names: &BTreeSet<String>) -> anyhow::Result<Snapshot> {
    let any_key = RangeRequest {
        key: BY_NAME.into(),
        ..RangeRequest::default()
    };
    let revision = client
        .range(any_key)
        .await?
        .header
        .context("the response has no header")?
        .revision;

    let mut entries = scan(client, &format!("{BY_NAME}{NAME_PREFIX}"), revision, names).await?;
    entries.retain(|(kv, entry)| kv.key == format!("{BY_NAME}{}", entry.name));
    let index = scan(client, NEWEST_FIRST, revision, names).await?;
    Ok(Snapshot {
        revision,
        entries,
        index,
    })
}

/// The keys with a prefix whose values are entries for these names.
async fn scan(
    client: &Client,
    prefix: &str,
    revision: i64,
    names: &BTreeSet<String>,
) -> anyhow::Result<Vec<(KeyValue, Entry)>> {
    let mut request = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()),
        limit: KEYS_PER_READ,
        revision,
        ..RangeRequest::default()
    };
    let mut found = Vec::new();
    loop {
        let response = client.range(request.clone()).await?;
        for kv in &response.kvs {
            if let Ok(entry) = serde_json::from_slice::<Entry>(&kv.value)
                && names.contains(&entry.name)
            {
                found.push((kv.clone(), entry));
            }
        }
        match response.kvs.last() {
            Some(last) if response.more => request.key = [&last.key[..], &[0]].concat().into(),
            _ => return Ok(found),
        }
    }
}
