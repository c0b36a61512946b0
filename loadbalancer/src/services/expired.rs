//! Finds the announcements that have expired and cannot be written again, because the store has an
//! alarm or no quorum.
//!
//! Watch events do not say why a key was deleted, but the store's history does. The history also
//! works for a balancer that was not running at the time.
//!
//! An announcement expires with its lease.

use std::collections::BTreeSet;

use kv_client::internals::serializable_history;
use kv_client::{Client, Error, HistoryRequest};
use kv_proto::etcdserverpb::{AlarmRequest, RangeRequest};
use kv_proto::mvccpb::KeyValue;

use super::list::prefix_range_request;

/// How many revisions of the history are searched, and how many keys of each.
const REVISIONS_MAX: usize = 1000;
const KEYS_PER_REVISION_MAX: usize = 20;

/// Whether the store has an alarm. Every kind of alarm makes it reject announcements.
pub(super) async fn has_alarm(client: &Client) -> Result<bool, Error> {
    Ok(!client
        .alarm(AlarmRequest::default())
        .await?
        .alarms
        .is_empty())
}

/// The keys that have expired since the last put below `prefix`. Earlier expiries are ignored: the
/// put proves that the store accepted writes, so those instances could have announced themselves
/// again.
pub(super) async fn find_expired_since_last_put(
    client: &Client,
    prefix: &str,
) -> Result<Vec<KeyValue>, Error> {
    let mut request = HistoryRequest::prefix(prefix.to_owned());
    request.limit = REVISIONS_MAX;
    request.keys = KEYS_PER_REVISION_MAX;
    let history = serializable_history(client, &request).await?;

    // The newest revision comes first. Stop at the last put, or where compaction has removed the
    // values from before an expiry.
    let expiries: Vec<_> = history
        .revisions
        .iter()
        .take_while(|entry| {
            let has_put = entry.created + entry.updated != 0;
            !has_put && entry.revision > history.compacted
        })
        // The author of a revision is a lease if its expiry has caused the revision.
        .filter(|entry| entry.author.lease.is_some())
        .collect();
    let Some(oldest) = expiries.last() else {
        return Ok(Vec::new());
    };

    // Read the values that the keys had before the oldest of these expiries.
    let before_expiry = RangeRequest {
        revision: oldest.revision - 1,
        serializable: true,
        ..prefix_range_request(prefix)
    };
    let changes = expiries.iter().flat_map(|expiry| &expiry.changes);
    let expired_keys: BTreeSet<_> = changes.map(|change| &change.key.0).collect();
    let mut kvs = client.range(before_expiry).await?.kvs;
    kvs.retain(|kv| expired_keys.contains(&kv.key));
    Ok(kvs)
}
