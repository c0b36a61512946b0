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
    Command, Compare, CompareResult, CompareTarget, DeleteRange, KeyValue, Op, Put, Range,
    RangeResult, Response, SortOrder, SortTarget, Txn,
};
use tokio::runtime::Handle;
use tonic::Code;

use super::lease;
use crate::{
    api::{
        errors::ApiError,
        request::{calls::Consistency, session::Session},
    },
    format::types::ProposeError,
    watch::{AddError, Interest, Subscription, SubscriptionError},
};

/// TTL of the lease that is created if the request has none. Same value as in etcd.
const OWN_LEASE_TTL_S: i64 = 60;

/// The keys of a queue.
pub(super) struct LockQueue {
    first: Bytes,
    end: Bytes,
}

/// An entry in a queue.
#[derive(Clone, Debug)]
pub(super) struct QueueEntry {
    /// The participant's key.
    pub(super) key: Bytes,
    /// The revision at which the key was created. The lowest one is first in the queue.
    pub(super) revision: i64,
    /// The lease that the key is attached to.
    pub(super) lease: i64,
    /// Whether the lease was created for this entry, so that its client cannot return to it.
    pub(super) is_own_lease: bool,
}

/// The result of joining a queue.
pub(super) struct Joined {
    pub(super) entry: QueueEntry,
    /// The revision for the header of the response.
    pub(super) header_revision: i64,
    /// The previous value of the key, if the caller had already joined the queue.
    pub(super) held: Option<Bytes>,
}

impl LockQueue {
    pub(super) fn new(name: &[u8]) -> LockQueue {
        let key = |last: u8| [name, &[last]].concat().into();
        LockQueue {
            first: key(b'/'),
            end: key(b'/' + 1),
        }
    }

    /// The key for a lease: its ID in hexadecimal, with a minus sign if it is negative.
    fn key(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        let id = format!("{sign}{:x}", lease.unsigned_abs());
        [&self.first, id.as_bytes()].concat().into()
    }

    fn range(&self) -> Range {
        Range {
            key: self.first.clone(),
            range_end: self.end.clone(),
            limit: 1,
            sort_target: SortTarget::Create,
            ..Range::default()
        }
    }

    /// The oldest entry, which holds the lock, and the revision of the store.
    pub(super) async fn first(
        &self,
        session: &Session,
        consistency: Consistency,
    ) -> Result<(i64, Option<KeyValue>), ApiError> {
        let range = Range {
            sort_order: SortOrder::Ascend,
            ..self.range()
        };
        let (revision, mut result) = session.range(&range, consistency).await?;
        Ok((revision, result.kvs.pop()))
    }

    /// Adds an entry for a lease, or finds the existing one. If `lease` is 0, creates a lease.
    pub(super) async fn join(
        &self,
        session: &Session,
        lease: i64,
        value: Bytes,
    ) -> Result<Joined, ApiError> {
        if lease != 0 {
            return self.add_entry(session, lease, value).await;
        }

        let (_, lease, _) = lease::grant(session, 0, OWN_LEASE_TTL_S).await?;
        let mut joined = self
            .add_entry(session, lease, value)
            .await
            .map_err(ApiError::after_write)?;
        joined.entry.is_own_lease = true;
        Ok(joined)
    }

    async fn add_entry(
        &self,
        session: &Session,
        lease: i64,
        value: Bytes,
    ) -> Result<Joined, ApiError> {
        let key = self.key(lease);
        let txn = Txn {
            compare: vec![created(&key, 0)],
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
        let (header_revision, succeeded, answers) = run(session, txn).await?;
        let found = match answers.into_iter().next() {
            Some((_, Response::Range(RangeResult { kvs, .. }))) => kvs.into_iter().next(),
            _ => None,
        };
        let (revision, held) = match found {
            Some(kv) => (kv.create_revision, Some(kv.value)),
            None if succeeded => (header_revision, None),
            None => return Err(ApiError::WrongAnswer),
        };
        let entry = QueueEntry {
            key,
            revision,
            lease,
            is_own_lease: false,
        };
        Ok(Joined {
            entry,
            header_revision,
            held,
        })
    }

    /// Waits until all earlier participants are gone. If the call is cancelled or fails, the entry
    /// is removed, unless its client is expected to return to it.
    ///
    /// # Errors
    /// [`ApiError::SessionExpired`] if the entry itself disappears. The entry has been written, so
    /// every error is wrapped in [`ApiError::AfterWrite`].
    pub(super) async fn wait(&self, session: &Session, entry: &QueueEntry) -> Result<(), ApiError> {
        let mut leave = Leave {
            session: session.clone(),
            entry: Some(entry.clone()),
        };
        let stop = session.node().stopping();
        let waited = tokio::select! {
            waited = self.turn(session, entry) => waited,
            // The participant will return through another node.
            () = stop.cancelled() => Err(ProposeError::Stopped.into()),
            () = session.node().superseded() => Err(ApiError::not_promoted()),
        };
        let keeps = match &waited {
            Ok(()) | Err(ApiError::SessionExpired) => true,
            // Nobody else can remove the entry of a client that has given up, and it would soon
            // hold the lock.
            Err(error) => error.row().code == Code::Unavailable && !entry.is_own_lease,
        };
        if keeps {
            leave.entry = None;
        }
        waited.map_err(ApiError::after_write)
    }

    async fn turn(&self, session: &Session, entry: &QueueEntry) -> Result<(), ApiError> {
        // This node has just applied the write that joined the queue, so it knows all earlier
        // entries. After a wait, only a quorum can tell that the entry has not expired meanwhile.
        let mut consistency = Consistency::Serializable;
        loop {
            let before = Range {
                sort_order: SortOrder::Descend,
                max_create_revision: entry.revision - 1,
                ..self.range()
            };
            let (revision, mut result) = session.range(&before, consistency).await?;
            consistency = Consistency::Linearizable;
            if !stands(session, &entry.key, entry.revision) {
                return Err(ApiError::SessionExpired);
            }
            let Some(last) = result.kvs.pop() else {
                return Ok(());
            };
            let mut theirs = follow(session, last.key.clone(), Bytes::new(), revision)?;
            let mut own = follow(session, entry.key.clone(), Bytes::new(), revision)?;
            while stands(session, &last.key, last.create_revision)
                && stands(session, &entry.key, entry.revision)
            {
                let change = tokio::select! {
                    change = theirs.next() => change,
                    change = own.next() => change,
                };
                if !is_still_subscribed(change)? {
                    break;
                }
            }
        }
    }

    /// Follows the changes of all entries after a revision.
    pub(super) fn follow(
        &self,
        session: &Session,
        revision: i64,
    ) -> Result<Subscription, ApiError> {
        follow(session, self.first.clone(), self.end.clone(), revision)
    }
}

/// Whether the key that was created at this revision still exists on this node.
fn stands(session: &Session, key: &[u8], revision: i64) -> bool {
    let store = session.node().store();
    store.with_state(|state| state.created(key) == Some(revision))
}

fn follow(
    session: &Session,
    key: Bytes,
    range_end: Bytes,
    revision: i64,
) -> Result<Subscription, ApiError> {
    let followed = session
        .node()
        .hub()
        .subscribe(Interest { key, range_end }, revision + 1);
    followed.map_err(|AddError::TooMany| ProposeError::TooManyRequests.into())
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
pub(super) fn in_service<T>(result: Result<T, ApiError>) -> Result<T, ApiError> {
    result.map_err(service_error)
}

fn service_error(error: ApiError) -> ApiError {
    match error {
        ApiError::Refused(error) => ApiError::RefusedInService(error),
        ApiError::AfterWrite(error) => service_error(*error).after_write(),
        error => error,
    }
}

/// A compare that succeeds if the key was created at this revision; 0 means that the key does not
/// exist.
pub(super) fn created(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        range_end: Bytes::new(),
        result: CompareResult::Equal,
        target: CompareTarget::Create(revision),
    }
}

/// Runs a transaction. Returns the revision, whether the compares succeeded, and the responses.
pub(super) async fn run(
    session: &Session,
    txn: Txn,
) -> Result<(i64, bool, Vec<(i64, Response)>), ApiError> {
    match session.propose(Command::Txn(txn)).await? {
        (
            revision,
            Response::Txn {
                succeeded,
                responses,
            },
        ) => Ok((revision, succeeded, responses)),
        _ => Err(ApiError::WrongAnswer),
    }
}

/// Removes an entry if it is still the one created at this revision.
pub(super) fn give_up(key: &Bytes, revision: i64) -> Txn {
    Txn {
        compare: vec![created(key, revision)],
        success: vec![Op::DeleteRange(DeleteRange {
            key: key.clone(),
            ..DeleteRange::default()
        })],
        failure: Vec::new(),
    }
}

/// Removes the entry of a client that has gone away. In that case, its call is dropped, and this
/// value with it.
struct Leave {
    session: Session,
    /// `None` if the entry must not be removed any more.
    entry: Option<QueueEntry>,
}

impl Drop for Leave {
    fn drop(&mut self) {
        // Without a runtime, the process is exiting. The entry is removed when its lease expires.
        let (Some(entry), Ok(runtime)) = (self.entry.take(), Handle::try_current()) else {
            return;
        };
        let session = self.session.clone();
        runtime.spawn(async move {
            // Proposed by the node itself, because the caller's permission was checked when it
            // created the entry.
            let command = Command::Txn(give_up(&entry.key, entry.revision));
            let deadline = session.deadline();
            if let Err(error) = session.node().propose(command, deadline).await {
                tracing::debug!(%error, "cannot remove an entry from a lock queue: it stays until its lease expires");
            }
        });
    }
}
