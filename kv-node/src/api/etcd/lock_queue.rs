//! The queue behind the Lock and Election services.
//!
//! A participant writes a key under the queue's name, attached to its lease and named after it. The
//! oldest key holds the lock. etcd's client libraries do exactly the same, so they can share a
//! queue with these services.
//!
//! A participant joins with a write, after which its node has applied all earlier entries of the
//! queue. The first read of the queue therefore needs no read barrier. Each later read passes one,
//! because the participant's own lease may have ended while it waited.

use bytes::Bytes;
use kv_core::{
    Command, Compare, CompareResult, CompareTarget, DeleteRange, KeyValue, LeaseRevoke, Op, Put,
    Range, RangeResult, Response, SortOrder, SortTarget, Txn,
};
use tokio::runtime::Handle;
use tonic::Code;

use super::lease;
use crate::{
    api::{
        errors::ApiError,
        request::{
            calls::{Consistency, not_primary},
            session::Session,
            watch_permit::reject_watch,
        },
    },
    format::types::ProposeError,
    watch::{AddError, Interest, Subscription, SubscriptionError},
};

/// TTL of the lease that is created if the request has none. Same value as in etcd.
const IMPLICIT_LEASE_TTL_S: i64 = 60;

/// The keys of a queue.
pub(super) struct LockQueue {
    prefix: Bytes,
    range_end: Bytes,
}

/// An entry in a queue.
#[derive(Clone, Debug)]
pub(super) struct QueueEntry {
    /// The participant's key.
    pub(super) key: Bytes,
    /// The entry with the lowest create revision is first in the queue.
    pub(super) create_revision: i64,
    /// The lease that the key is attached to.
    pub(super) lease: i64,
    /// Whether the node created the lease for this entry. The client does not know that lease, so a
    /// retry cannot find the entry again.
    pub(super) has_implicit_lease: bool,
}

/// The result of joining a queue.
pub(super) struct JoinOutcome {
    pub(super) entry: QueueEntry,
    /// The revision for the header of the response.
    pub(super) header_revision: i64,
    /// The previous value of the key, if the caller had already joined the queue.
    pub(super) previous_value: Option<Bytes>,
}

impl LockQueue {
    pub(super) fn new(name: &[u8]) -> LockQueue {
        let with_suffix = |suffix: u8| [name, &[suffix]].concat().into();
        LockQueue {
            prefix: with_suffix(b'/'),
            // The first key after all those with the prefix.
            range_end: with_suffix(b'/' + 1),
        }
    }

    /// The key for a lease: its ID in hexadecimal, with a minus sign if it is negative.
    fn key_for_lease(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        let id = format!("{sign}{:x}", lease.unsigned_abs());
        [&self.prefix, id.as_bytes()].concat().into()
    }

    /// A read of one entry, sorted by creation. The caller sets the order, which selects the entry.
    fn range_by_create_revision(&self) -> Range {
        Range {
            key: self.prefix.clone(),
            range_end: self.range_end.clone(),
            limit: 1,
            sort_target: SortTarget::Create,
            ..Range::default()
        }
    }

    /// The read that returns the oldest entry.
    pub(super) fn oldest_entry_range(&self) -> Range {
        Range {
            sort_order: SortOrder::Ascend,
            ..self.range_by_create_revision()
        }
    }

    /// Returns the revision of the store, and the oldest entry, which holds the lock.
    pub(super) async fn oldest_entry(
        &self,
        session: &Session,
        consistency: Consistency,
    ) -> Result<(i64, Option<KeyValue>), ApiError> {
        let range = self.oldest_entry_range();
        let (revision, mut result) = session.range(&range, consistency).await?;
        Ok((revision, result.kvs.pop()))
    }

    /// Adds an entry for a lease, or finds the existing one. If `lease` is 0, creates a lease.
    pub(super) async fn join(
        &self,
        session: &Session,
        lease: i64,
        value: Bytes,
    ) -> Result<JoinOutcome, ApiError> {
        if lease != 0 {
            return self.add_entry(session, lease, value).await;
        }

        let any_id = 0;
        let lease = lease::grant_lease(session, any_id, IMPLICIT_LEASE_TTL_S)
            .await?
            .id;
        let mut joined = match self.add_entry(session, lease, value).await {
            Ok(joined) => joined,
            Err(error @ ApiError::PrefixQuotaExceeded(_)) => {
                // If the lease granted above can be revoked, the call has had no effect. Otherwise
                // the lease remains, and `after_write` keeps the error from saying that nothing was
                // executed.
                let revoke = Command::LeaseRevoke(LeaseRevoke { id: lease });
                return Err(match Box::pin(session.propose(revoke)).await {
                    Ok(_) => error,
                    Err(_) => error.after_write(),
                });
            }
            Err(error) => return Err(error.after_write()),
        };

        joined.entry.has_implicit_lease = true;
        Ok(joined)
    }

    async fn add_entry(
        &self,
        session: &Session,
        lease: i64,
        value: Bytes,
    ) -> Result<JoinOutcome, ApiError> {
        let key = self.key_for_lease(lease);
        let not_created = 0;
        let txn = Txn {
            compare: vec![compare_create_revision(&key, not_created)],
            success: vec![Op::Put(Put {
                key: key.clone(),
                value,
                lease,
                ..Put::default()
            })],
            failure: vec![Op::Range(Range {
                key: key.clone(),
                ..Range::default()
            })],
        };
        let TxnOutcome {
            revision: header_revision,
            succeeded,
            responses,
        } = propose_txn(session, txn).await?;

        let existing = match responses.into_iter().next() {
            Some((_, Response::Range(RangeResult { kvs, .. }))) => kvs.into_iter().next(),
            _ => None,
        };
        let (create_revision, previous_value) = match existing {
            Some(kv) => (kv.create_revision, Some(kv.value)),
            None if succeeded => (header_revision, None),
            None => return Err(ApiError::UnexpectedResponse),
        };

        let entry = QueueEntry {
            key,
            create_revision,
            lease,
            has_implicit_lease: false,
        };
        Ok(JoinOutcome {
            entry,
            header_revision,
            previous_value,
        })
    }

    /// Waits until all earlier participants are gone. If the call is cancelled or fails, the entry
    /// is removed, unless its client is expected to retry and find it again.
    ///
    /// # Errors
    /// [`ApiError::SessionExpired`] if the entry itself disappears. The entry has been written, so
    /// every error is wrapped in [`ApiError::AfterWrite`].
    pub(super) async fn wait_until_first(
        &self,
        session: &Session,
        entry: &QueueEntry,
    ) -> Result<(), ApiError> {
        let mut cleanup = RemoveEntryOnDrop {
            session: session.clone(),
            entry: Some(entry.clone()),
        };

        let stop = session.node().shutdown_token();
        let result = tokio::select! {
            result = self.wait_for_predecessors(session, entry) => result,
            // This node is shutting down. The client can repeat its call on another node.
            () = stop.cancelled() => Err(ProposeError::Stopped.into()),
            // Another cluster has taken over from this one, which no longer accepts writes.
            () = session.node().wait_until_superseded() => Err(not_primary(session.node())),
        };

        let should_keep_entry = match &result {
            Ok(()) | Err(ApiError::SessionExpired) => true,
            // After `Unavailable`, a client with its own lease retries and finds its entry again.
            // Any other entry is abandoned, and would hold the lock until its lease expires.
            Err(error) => {
                let grpc_code = error.info().code;
                grpc_code == Code::Unavailable && !entry.has_implicit_lease
            }
        };
        if should_keep_entry {
            cleanup.entry = None;
        }
        result.map_err(ApiError::after_write)
    }

    async fn wait_for_predecessors(
        &self,
        session: &Session,
        entry: &QueueEntry,
    ) -> Result<(), ApiError> {
        // This node has just applied the write that joined the queue, so it knows all earlier
        // entries. After a wait, only a quorum can tell that the entry has not expired meanwhile.
        let mut consistency = Consistency::Serializable;
        loop {
            let predecessor_range = Range {
                sort_order: SortOrder::Descend,
                max_create_revision: entry.create_revision - 1,
                ..self.range_by_create_revision()
            };
            let (revision, mut result) = session.range(&predecessor_range, consistency).await?;
            consistency = Consistency::Linearizable;

            if !entry_exists(session, &entry.key, entry.create_revision) {
                return Err(ApiError::SessionExpired);
            }
            let Some(predecessor) = result.kvs.pop() else {
                return Ok(());
            };

            // Wait until the predecessor or the entry itself is deleted.
            let mut predecessor_changes =
                subscribe_to_key(session, predecessor.key.clone(), revision)?;
            let mut entry_changes = subscribe_to_key(session, entry.key.clone(), revision)?;
            while entry_exists(session, &predecessor.key, predecessor.create_revision)
                && entry_exists(session, &entry.key, entry.create_revision)
            {
                let change = tokio::select! {
                    change = predecessor_changes.next() => change,
                    change = entry_changes.next() => change,
                };
                if !is_still_subscribed(change)? {
                    break;
                }
            }
        }
    }

    /// Follows the changes of all entries after a revision.
    pub(super) fn subscribe(
        &self,
        session: &Session,
        revision: i64,
    ) -> Result<Subscription, ApiError> {
        subscribe_after(
            session,
            self.prefix.clone(),
            self.range_end.clone(),
            revision,
        )
    }
}

/// Whether the key that was created at this revision still exists on this node.
fn entry_exists(session: &Session, key: &[u8], create_revision: i64) -> bool {
    let store = session.node().store();
    store.with_state(|state| state.created(key) == Some(create_revision))
}

/// Follows the changes of a single key after a revision.
fn subscribe_to_key(
    session: &Session,
    key: Bytes,
    revision: i64,
) -> Result<Subscription, ApiError> {
    let range_end = Bytes::new();
    subscribe_after(session, key, range_end, revision)
}

fn subscribe_after(
    session: &Session,
    key: Bytes,
    range_end: Bytes,
    revision: i64,
) -> Result<Subscription, ApiError> {
    let interest = Interest { key, range_end };
    session
        .node()
        .hub()
        .subscribe_for_client(interest, revision + 1, session.client_id())
        .map_err(|AddError::TooMany| reject_watch(session))
}

/// Whether the subscription continues. It ends when changes have been compacted. That is not an
/// error, because callers read the current state after every change anyway.
pub(super) fn is_still_subscribed<T>(
    change: Result<T, SubscriptionError>,
) -> Result<bool, ApiError> {
    match change {
        Ok(_) => Ok(true),
        Err(SubscriptionError::Compacted(_)) => Ok(false),
        Err(SubscriptionError::StoreFault(fault)) => Err(fault.into()),
    }
}

/// Converts errors to those that etcd returns from these services: there, they are clients of the
/// KV service, and the client library drops the gRPC code.
pub(super) fn map_to_lock_service_error<T>(result: Result<T, ApiError>) -> Result<T, ApiError> {
    result.map_err(to_lock_service_error)
}

fn to_lock_service_error(error: ApiError) -> ApiError {
    match error {
        ApiError::Refused(error) => ApiError::RefusedInLockService(error),
        ApiError::AfterWrite(error) => to_lock_service_error(*error).after_write(),
        error => error,
    }
}

/// A compare that succeeds if the key was created at this revision; 0 means that the key does not
/// exist.
pub(super) fn compare_create_revision(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        range_end: Bytes::new(),
        result: CompareResult::Equal,
        target: CompareTarget::Create(revision),
    }
}

/// The result of a transaction that was applied.
pub(super) struct TxnOutcome {
    /// The revision of the store after the transaction.
    pub(super) revision: i64,
    /// Whether the compares succeeded.
    pub(super) succeeded: bool,
    /// The response to each operation, with the revision for its header.
    responses: Vec<(i64, Response)>,
}

/// Proposes a transaction, and waits until it is applied.
pub(super) async fn propose_txn(session: &Session, txn: Txn) -> Result<TxnOutcome, ApiError> {
    match session.propose(Command::Txn(txn)).await? {
        (
            revision,
            Response::Txn {
                succeeded,
                responses,
            },
        ) => Ok(TxnOutcome {
            revision,
            succeeded,
            responses,
        }),
        _ => Err(ApiError::UnexpectedResponse),
    }
}

/// Removes an entry if it is still the one created at this revision.
pub(super) fn remove_entry_txn(key: &Bytes, revision: i64) -> Txn {
    Txn {
        compare: vec![compare_create_revision(key, revision)],
        success: vec![Op::DeleteRange(DeleteRange {
            key: key.clone(),
            ..DeleteRange::default()
        })],
        failure: Vec::new(),
    }
}

/// Removes the entry of a client that has gone away. In that case, its call is dropped, and this
/// value with it.
struct RemoveEntryOnDrop {
    session: Session,
    /// `None` if the entry must not be removed any more.
    entry: Option<QueueEntry>,
}

impl Drop for RemoveEntryOnDrop {
    fn drop(&mut self) {
        // Without a runtime, the process is exiting. The entry is removed when its lease expires.
        let (Some(entry), Ok(runtime)) = (self.entry.take(), Handle::try_current()) else {
            return;
        };

        let session = self.session.clone();
        runtime.spawn(async move {
            // Proposed by the node itself, because the caller's permission was checked when it
            // created the entry.
            let command = Command::Txn(remove_entry_txn(&entry.key, entry.create_revision));
            let deadline = session.deadline();
            if let Err(error) = session.node().propose(command, deadline).await {
                tracing::debug!(%error, "cannot remove an entry from a lock queue: it stays until its lease expires");
            }
        });
    }
}
