//! The queue behind locks and elections, compatible with etcd's client libraries and its Lock and
//! Election services.
//!
//! Each participant writes the key `NAME/LEASE`. The oldest key holds the lock, and every other
//! participant waits until the key before its own is deleted. Keys are deleted with their lease, so
//! a dead process does not block the others.
//!
//! The queue is read with plain ranges. Early releases of etcd 3.5 crash if a transaction that only
//! reads is cancelled.

use std::time::Duration;

use bytes::Bytes;
use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::response_op::Response;
use kv_proto::etcdserverpb::watch_create_request::FilterType;
use kv_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest,
    WatchCreateRequest,
};
use kv_proto::mvccpb::KeyValue;
use kv_proto::mvccpb::event::EventType;

use crate::keys::revision_of;
use crate::{Client, Code, Error, Lease, LeaseLoss, WatchItem, prefix_end};

/// Pause before another attempt to enter the queue.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// An entry in a queue.
#[derive(Clone, Debug)]
pub(crate) struct QueueEntry {
    /// `NAME/LEASE`, with the lease ID in hexadecimal.
    pub(crate) key: Bytes,
    /// The entry with the smallest create revision is first in the queue.
    pub(crate) create_revision: i64,
}

impl QueueEntry {
    fn is(&self, kv: &KeyValue) -> bool {
        kv.key == self.key && kv.create_revision == self.create_revision
    }
}

/// The common prefix of all keys in a queue.
pub(crate) fn queue_prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Enters the queue of `name`, or finds the existing entry of the lease, and waits until that entry
/// is first.
pub(crate) async fn acquire(
    client: &Client,
    lease: &Lease,
    name: &[u8],
    value: Bytes,
) -> Result<QueueEntry, Error> {
    let wait = async {
        let entry = enqueue(client, lease.id(), name, value, Admission::Always).await?;
        let entry = entry.ok_or(Error::LeaseLost(LeaseLoss::Ended))?;
        loop {
            match wait_until_first(client, name, &entry).await {
                // This rejection is temporary: for example, the password has changed, and its file
                // has not been updated yet. The attempts end when the lease is lost.
                Err(Error::Rejected {
                    code: Code::Unavailable,
                    ..
                }) => tokio::time::sleep(RETRY_DELAY).await,
                result => return result.map(|()| entry),
            }
        }
    };

    unless_lost(lease, wait).await
}

/// Enters the queue of `name` only if it is empty. The new entry is then the first.
pub(crate) async fn try_acquire(
    client: &Client,
    lease: &Lease,
    name: &[u8],
    value: Bytes,
) -> Result<Option<QueueEntry>, Error> {
    let enter = enqueue(client, lease.id(), name, value, Admission::IfEmpty);
    unless_lost(lease, enter).await
}

async fn unless_lost<T>(
    lease: &Lease,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        result = work => result,
        loss = lease.lost() => Err(Error::LeaseLost(loss)),
    }
}

/// Reads the first entry of a queue.
pub(crate) async fn read_first(client: &Client, name: &[u8]) -> Result<Option<KeyValue>, Error> {
    let prefix = queue_prefix(name);
    let request = RangeRequest {
        range_end: prefix_end(&prefix),
        key: prefix,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        limit: 1,
        ..Default::default()
    };
    Ok(client.range(request).await?.kvs.into_iter().next())
}

/// Waits until an entry no longer exists.
pub(crate) async fn wait_until_removed(client: &Client, entry: &QueueEntry) -> Result<(), Error> {
    while let Some(revision) = confirm(client, entry).await? {
        wait_until_deleted(client, entry.key.clone(), revision).await?;
    }
    Ok(())
}

/// The current revision of the store, if the entry still exists.
pub(crate) async fn confirm(client: &Client, entry: &QueueEntry) -> Result<Option<i64>, Error> {
    let request = RangeRequest {
        key: entry.key.clone(),
        keys_only: true,
        ..Default::default()
    };
    let response = client.range(request).await?;

    let exists = response.kvs.first().is_some_and(|kv| entry.is(kv));
    Ok(exists.then(|| revision_of(response.header)))
}

async fn wait_until_first(client: &Client, name: &[u8], entry: &QueueEntry) -> Result<(), Error> {
    while let Some((key, revision)) = find_predecessor(client, name, entry).await? {
        if !is_entry_key(name, &key) {
            let key = String::from_utf8_lossy(&key);
            tracing::warn!(
                ?key,
                "a lock waits for a key below its name that is not one of its own"
            );
        }
        // Boxed, because the future of every caller would otherwise hold two watches.
        tokio::select! {
            result = Box::pin(wait_until_deleted(client, key, revision)) => result?,
            result = Box::pin(wait_until_deleted(client, entry.key.clone(), revision)) => result?,
        }
    }
    Ok(())
}

/// Whether a key below the prefix of a queue ends with something like a lease ID.
fn is_entry_key(name: &[u8], key: &[u8]) -> bool {
    const LEASE_ID_DIGITS_MIN: usize = 8;
    let suffix = key.get(name.len() + 1..).unwrap_or_default();
    suffix.len() >= LEASE_ID_DIGITS_MIN && suffix.iter().all(u8::is_ascii_hexdigit)
}

/// A compare that is true while the entry exists.
pub(crate) fn compare_entry_exists(entry: &QueueEntry) -> Compare {
    compare_create_revision(entry.key.clone(), entry.create_revision)
}

/// Wraps a request for use in a transaction.
pub(crate) fn request_op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// A key that does not exist has the create revision 0.
pub(crate) fn compare_create_revision(key: Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// When a lease that is not in a queue enters it.
#[derive(Clone, Copy)]
enum Admission {
    Always,
    IfEmpty,
}

/// Enters the queue, and returns `None` if it is not admitted. Retrying after an unknown outcome is
/// safe, because a lease has only one entry in a queue.
async fn enqueue(
    client: &Client,
    lease: i64,
    name: &[u8],
    value: Bytes,
    admission: Admission,
) -> Result<Option<QueueEntry>, Error> {
    let key: Bytes = [&queue_prefix(name)[..], format!("{lease:x}").as_bytes()]
        .concat()
        .into();
    let put = PutRequest {
        key: key.clone(),
        value,
        lease,
        ..Default::default()
    };
    let get = RangeRequest {
        key: key.clone(),
        ..Default::default()
    };
    let condition = match admission {
        Admission::Always => compare_create_revision(key.clone(), 0),
        Admission::IfEmpty => Compare {
            range_end: prefix_end(&queue_prefix(name)),
            ..compare_create_revision(queue_prefix(name), 0)
        },
    };
    let request = TxnRequest {
        compare: vec![condition],
        success: vec![request_op(Request::RequestPut(put))],
        failure: vec![request_op(Request::RequestRange(get))],
    };

    let mut may_have_entered = false;
    loop {
        let response = match client.txn(request.clone()).await {
            Err(Error::OutcomeUnknown { message }) => {
                tracing::debug!(message, "outcome unknown; entering the queue again");
                may_have_entered = true;
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            // These errors mean that nothing was written, but an earlier attempt may have created
            // the entry, so keep trying. The attempts end when the caller's lease is lost.
            Err(Error::NoQuorum { .. } | Error::Timeout { .. }) if may_have_entered => {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            response => response?,
        };

        let create_revision = if response.succeeded {
            Some(revision_of(response.header))
        } else {
            first_range_response(&response.responses)
                .and_then(|range| range.kvs.first())
                .map(|kv| kv.create_revision)
        };
        return Ok(create_revision.map(|create_revision| QueueEntry {
            key,
            create_revision,
        }));
    }
}

/// The key just before an entry, and the revision at which it existed. `None` if the entry is
/// first. Fails with `LeaseLost` if the entry itself has been deleted.
async fn find_predecessor(
    client: &Client,
    name: &[u8],
    entry: &QueueEntry,
) -> Result<Option<(Bytes, i64)>, Error> {
    let prefix = queue_prefix(name);
    let entry_and_predecessor = RangeRequest {
        range_end: prefix_end(&prefix),
        key: prefix,
        max_create_revision: entry.create_revision,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Create.into(),
        limit: 2,
        keys_only: true,
        ..Default::default()
    };
    let response = client.range(entry_and_predecessor).await?;

    let mut kvs = response.kvs.into_iter();
    if !kvs.next().is_some_and(|newest| entry.is(&newest)) {
        return Err(Error::LeaseLost(LeaseLoss::Ended));
    }
    Ok(kvs.next().map(|kv| (kv.key, revision_of(response.header))))
}

/// Waits until a key that existed at a revision is deleted, or may have been.
async fn wait_until_deleted(client: &Client, key: Bytes, revision: i64) -> Result<(), Error> {
    let request = WatchCreateRequest {
        key,
        start_revision: revision + 1,
        filters: vec![FilterType::Noput.into()],
        ..Default::default()
    };
    let mut watch = client.watch(request).await?;

    loop {
        match watch.next().await {
            Some(Ok(WatchItem::Events { events, .. })) => {
                if events
                    .iter()
                    .any(|event| event.r#type() == EventType::Delete)
                {
                    return Ok(());
                }
            }
            // The store may have been restored to a state without the key.
            Some(Ok(WatchItem::Resumed { .. })) => return Ok(()),
            Some(Ok(_)) => {}
            // The deletion may be in the compacted part of the history, so the caller checks again.
            Some(Err(Error::Compacted { .. })) | None => return Ok(()),
            Some(Err(error)) => return Err(error),
        }
    }
}

fn first_range_response(responses: &[ResponseOp]) -> Option<&RangeResponse> {
    match responses.first()?.response.as_ref()? {
        Response::ResponseRange(range) => Some(range),
        _ => None,
    }
}
