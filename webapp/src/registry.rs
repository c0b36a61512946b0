//! The registry of names. Registering a name takes one transaction, and finding its entry one read.
//!
//! Of several registrations of one name, exactly one is [`Registration::Created`], and every other
//! one that is answered gets the entry that won. All reads are linearizable, so they see every
//! confirmed name.
//!
//! **Blocked names.** Blocking a name removes it, but an undo or an import can bring its entry
//! back. Every read therefore treats a name with a block as not registered.
//!
//! **Lost responses.** A transaction whose response was lost may have been executed, or may still
//! be, so a read that finds nothing proves nothing. The same transaction is therefore sent again
//! until one attempt is answered. Each attempt writes only if the name is free, and entries are
//! never replaced, so at most one takes effect, in whatever order they arrive. If the name is
//! taken, the random id in its entry shows whether an earlier attempt or another visitor won. Only
//! an outage that outlasts [`REGISTER_TIMEOUT`] leaves [`StoreError::OutcomeUnknown`].

use bytes::Bytes;
use kv_client::{Client, Code, Error, prefix_end};
use kv_names::{BLOCKED, BY_NAME, BadEntry, Entry, Name, StoredEntry, blocked_key, name_key};
use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::request_op::Request as Op;
use kv_proto::etcdserverpb::response_op::Response as OpResponse;
use kv_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest,
    TxnResponse,
};
use kv_proto::mvccpb::KeyValue;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Timeout for a call to the store, including all attempts.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a registration, including further attempts after a lost response.
pub(crate) const REGISTER_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for the store check of `/readyz`. Without a quorum, every check takes this long. It must
/// be below the 500 ms that balancers wait, or they would consider all instances dead.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_millis(300);
/// Pause before a transaction is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Keys per read of the blocked names.
const BLOCKS_PER_READ: i64 = 1000;

/// How a registration ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Registration {
    /// This request has registered the name.
    Created {
        entry: Entry,
        /// The ID of the storage node that confirmed it. `None` if the outcome was learned from a
        /// read, or the response had no header.
        node_id: Option<u64>,
    },
    /// The name is taken, by this entry.
    Taken(Entry),
    /// An operator has blocked the name.
    Blocked,
}

/// Errors of the registry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// No majority of the store could be reached; nothing was stored.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// The store rejected the request, for example for lack of a permission; nothing was stored.
    #[error("refused: {0}")]
    Refused(String),
    /// The store is out of space or at another temporary limit; nothing was stored.
    #[error("refused: {0}")]
    Exhausted(String),
    /// A read took too long; nothing has changed.
    #[error("timed out: {0}")]
    Timeout(String),
    /// The name may have been stored, or may still be stored.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
    /// The store contains an entry that this app did not write.
    #[error(transparent)]
    Corrupt(#[from] BadEntry),
}

impl StoreError {
    /// Whether the store is unavailable for now, so that waiting can help.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(
            self,
            StoreError::NoQuorum(_)
                | StoreError::Timeout(_)
                | StoreError::OutcomeUnknown(_)
                | StoreError::Exhausted(_)
        )
    }
}

/// A handle to the registry. Cheap to clone.
#[derive(Clone)]
pub struct Registry {
    client: Client,
}

impl Registry {
    /// Uses the store behind this client, whose request timeout should be `CALL_TIMEOUT`.
    pub fn new(client: Client) -> Registry {
        Registry { client }
    }

    /// Writes `submitted` as the entry of `name`, if the name is still available.
    ///
    /// # Errors
    /// [`StoreError`]; within [`REGISTER_TIMEOUT`].
    pub(crate) async fn register(
        &self,
        name: &Name,
        submitted: &StoredEntry,
    ) -> Result<Registration, StoreError> {
        let deadline = Instant::now() + REGISTER_TIMEOUT;
        let failure_reason = match timeout_at(deadline, self.try_register(name, submitted)).await {
            Ok(Err(StoreError::OutcomeUnknown(reason))) => reason,
            Ok(result) => return result,
            Err(_) => "no response in time".to_owned(),
        };

        tracing::warn!(
            name = name.display_name(),
            reason = failure_reason,
            "lost the response to a registration"
        );
        match timeout_at(deadline, self.retry_until_outcome_known(name, submitted)).await {
            Ok(result) => Ok(result?),
            Err(_) => Err(StoreError::OutcomeUnknown(failure_reason)),
        }
    }

    async fn try_register(
        &self,
        name: &Name,
        submitted: &StoredEntry,
    ) -> Result<Registration, StoreError> {
        let response = self.client.txn(create_if_absent(name, submitted)).await;
        parse_txn_response(submitted, response.map_err(to_store_error)?)
    }

    /// Repeats a registration until its outcome is known. An attempt that fails says nothing about
    /// the earlier ones.
    async fn retry_until_outcome_known(
        &self,
        name: &Name,
        submitted: &StoredEntry,
    ) -> Result<Registration, BadEntry> {
        loop {
            sleep(RETRY_DELAY).await;
            match self.try_register(name, submitted).await {
                Ok(registration) => return Ok(registration),
                Err(StoreError::Corrupt(error)) => return Err(error),
                Err(StoreError::Refused(_) | StoreError::Exhausted(_)) => {
                    if let Ok(Some(registration)) = self.read_outcome(name, submitted).await {
                        return Ok(registration);
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot determine the outcome of a registration yet")
                }
            }
        }
    }

    /// Reads the name's entry to learn the outcome of an earlier attempt, which works even if the
    /// store has become full. `None` if there is no entry.
    ///
    /// # Errors
    /// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
    pub(crate) async fn read_outcome(
        &self,
        name: &Name,
        submitted: &StoredEntry,
    ) -> Result<Option<Registration>, StoreError> {
        let existing = self.get_stored_entry(name).await?;
        let node_id = None;
        Ok(existing.map(|existing| classify_existing_entry(submitted, existing, node_id)))
    }

    /// The name of a storage node, or its ID in hexadecimal if the name is not available.
    pub(crate) async fn node_name(&self, id: u64) -> String {
        let linearizable = false;
        let list = self.client.member_list(linearizable).await;
        let mut members = list.into_iter().flat_map(|list| list.members);
        // A member that has not started yet has no name.
        let member = members.find(|member| member.id == id && !member.name.is_empty());
        member.map_or_else(|| format!("{id:x}"), |member| member.name)
    }

    /// The entry of a name, if it is registered.
    ///
    /// # Errors
    /// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
    pub(crate) async fn lookup(&self, name: &Name) -> Result<Option<Entry>, StoreError> {
        Ok(self
            .get_stored_entry(name)
            .await?
            .map(|stored| stored.entry))
    }

    /// Whether an operator has blocked a name.
    ///
    /// # Errors
    /// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
    async fn is_blocked(&self, name: &Name) -> Result<bool, StoreError> {
        let request = RangeRequest {
            key: blocked_key(name.display_name()).into(),
            ..RangeRequest::default()
        };
        Ok(!self.range(request).await?.kvs.is_empty())
    }

    async fn get_stored_entry(&self, name: &Name) -> Result<Option<StoredEntry>, StoreError> {
        let request = RangeRequest {
            key: name_key(name.display_name()).into(),
            ..RangeRequest::default()
        };
        match self.range(request).await?.kvs.first() {
            Some(kv) if !self.is_blocked(name).await? => Ok(Some(StoredEntry::decode(&kv.value)?)),
            _ => Ok(None),
        }
    }

    /// Those of the primary keys in `unchecked` whose names are blocked at `revision`.
    pub(crate) async fn blocked_among(
        &self,
        mut unchecked: BTreeSet<Bytes>,
        revision: i64,
    ) -> Result<BTreeSet<Bytes>, StoreError> {
        let mut blocked = BTreeSet::new();
        // Blocks sort like the names. Each read starts at the next name, so a long list of blocks
        // is not read in full.
        while let Some(first) = unchecked.first() {
            let request = RangeRequest {
                key: replace_prefix(first, BY_NAME, BLOCKED),
                range_end: prefix_end(BLOCKED.as_bytes()),
                limit: BLOCKS_PER_READ,
                keys_only: true,
                revision,
                ..RangeRequest::default()
            };
            let response = self.range(request).await?;
            let keys = response.kvs.iter().map(|kv| primary_key_of_block(&kv.key));
            blocked.extend(keys.filter(|key| unchecked.contains(key)));

            let Some(last) = response.kvs.last().filter(|_| response.more) else {
                break;
            };
            unchecked = unchecked.split_off(&key_after(&primary_key_of_block(&last.key)));
        }
        Ok(blocked)
    }

    /// Reads several keys at one revision, in one request. The result has one item for each key.
    pub(crate) async fn get_all(
        &self,
        keys: Vec<String>,
        revision: i64,
    ) -> Result<Vec<Option<KeyValue>>, StoreError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }

        let reads = keys.into_iter().map(|key| RequestOp {
            request: Some(Op::RequestRange(RangeRequest {
                key: key.into(),
                revision,
                ..RangeRequest::default()
            })),
        });
        let request = TxnRequest {
            success: reads.collect(),
            ..TxnRequest::default()
        };

        let response = self.client.txn(request).await.map_err(to_store_error)?;
        Ok(response
            .responses
            .into_iter()
            .map(first_key_value)
            .collect())
    }

    /// Checks that a majority of the store answers within [`CHECK_TIMEOUT`].
    ///
    /// # Errors
    /// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
    pub(crate) async fn check_quorum(&self) -> Result<(), StoreError> {
        let request = RangeRequest {
            // Any linearizable read needs a quorum. This key is only a prefix, so it has no value.
            key: BY_NAME.into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        match timeout(CHECK_TIMEOUT, self.range(request)).await {
            Ok(response) => response.map(|_| ()),
            Err(_) => Err(StoreError::Timeout(format!(
                "no response within {CHECK_TIMEOUT:?}"
            ))),
        }
    }

    pub(crate) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError> {
        self.client.range(request).await.map_err(to_store_error)
    }
}

/// The first key after `key`.
pub(crate) fn key_after(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

/// The primary key of the name that a key under [`BLOCKED`] blocks.
pub(crate) fn primary_key_of_block(key: &[u8]) -> Bytes {
    replace_prefix(key, BLOCKED, BY_NAME)
}

fn replace_prefix(key: &[u8], old: &str, new: &str) -> Bytes {
    let name = key.strip_prefix(old.as_bytes()).unwrap_or(key);
    [new.as_bytes(), name].concat().into()
}

fn first_key_value(op: ResponseOp) -> Option<KeyValue> {
    match op.response {
        Some(OpResponse::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    }
}

/// The transaction that registers a name: if there is no entry and no block, it writes the entry
/// and adds it to both indexes; otherwise it reads the existing entry and the block.
fn create_if_absent(name: &Name, submitted: &StoredEntry) -> TxnRequest {
    let key = name_key(name.display_name());
    let value = Bytes::from(submitted.encode());
    // The entry's place in the list of names, which is ordered by time.
    let position = submitted.position();

    let op = |request| RequestOp {
        request: Some(request),
    };
    let put = |key: String, value: Bytes| {
        op(Op::RequestPut(PutRequest {
            key: key.into(),
            value,
            ..PutRequest::default()
        }))
    };

    let get = |key: String| {
        op(Op::RequestRange(RangeRequest {
            key: key.into(),
            ..RangeRequest::default()
        }))
    };

    let is_absent = |key: String| Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Compare::default()
    };

    TxnRequest {
        compare: vec![
            is_absent(key.clone()),
            is_absent(blocked_key(name.display_name())),
        ],
        success: vec![
            put(key.clone(), value.clone()),
            put(position.newest_first_key(), value),
            put(position.oldest_first_key(), Bytes::new()),
        ],
        failure: vec![get(key), get(blocked_key(name.display_name()))],
    }
}

/// Interprets the response to [`create_if_absent`].
fn parse_txn_response(
    submitted: &StoredEntry,
    response: TxnResponse,
) -> Result<Registration, StoreError> {
    let node_id = response.header.map(|header| header.member_id);
    if response.succeeded {
        return Ok(Registration::Created {
            entry: submitted.entry.clone(),
            node_id,
        });
    }

    let mut found = response.responses.into_iter().map(first_key_value);
    let (existing, block) = (found.next().flatten(), found.next().flatten());
    let (Some(existing), None) = (existing, block) else {
        return Ok(Registration::Blocked);
    };
    Ok(classify_existing_entry(
        submitted,
        StoredEntry::decode(&existing.value)?,
        node_id,
    ))
}

/// An existing entry with the submitted id was written by an earlier attempt of this registration.
fn classify_existing_entry(
    submitted: &StoredEntry,
    existing: StoredEntry,
    node_id: Option<u64>,
) -> Registration {
    if existing.id == submitted.id {
        Registration::Created {
            entry: existing.entry,
            node_id,
        }
    } else {
        Registration::Taken(existing.entry)
    }
}

/// Converts the client's errors. Unknown ones are treated as the worst case, an unknown outcome.
fn to_store_error(error: Error) -> StoreError {
    match error {
        Error::Rejected {
            code: Code::ResourceExhausted,
            message,
        } => StoreError::Exhausted(message),
        Error::Rejected { message, .. } => StoreError::Refused(message),
        Error::NoQuorum { message } => StoreError::NoQuorum(message),
        Error::Timeout { message } => StoreError::Timeout(message),
        // The request was never sent, so nothing was stored, as without a quorum.
        Error::InvalidEndpoint { .. } | Error::Tls { .. } => {
            StoreError::NoQuorum(error.to_string())
        }
        other => StoreError::OutcomeUnknown(other.to_string()),
    }
}
