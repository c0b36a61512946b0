//! The registry of names. Registering a name takes one transaction, a lookup one read, and a page of the list one
//! or two.
//!
//! Of several registrations of one name, exactly one is [`Registration::Created`], and every other one that is
//! answered gets the entry that won. All reads are linearizable, so they see every confirmed name.
//!
//! **Lost responses.** A transaction whose response was lost may have been executed, or may still be, so a read that
//! finds nothing proves nothing. The same transaction is therefore sent again until one copy is answered. Each copy
//! writes only if the name is free, and entries are never replaced, so at most one takes effect, in whatever order
//! they arrive. If the name is taken, the random id in its entry shows whether an earlier copy or another visitor
//! won. Only an outage that outlasts [`REGISTER_TIMEOUT`] leaves [`StoreError::OutcomeUnknown`].

use crate::entry::{BadEntry, Entry, StoredEntry};
use crate::keys::{BY_NAME, BY_TIME, BY_TIME_ASC, Cursor, Position, prefix_end};
use crate::name::Name;
use kv_client::{Client, Error};
use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::request_op::Request as Op;
use kv_proto::etcdserverpb::response_op::Response as OpResponse;
use kv_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use kv_proto::mvccpb::KeyValue;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Timeout for a call to the store, including all attempts.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a registration, including further attempts after a lost response.
pub(crate) const REGISTER_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for the store check of `/readyz`. Balancers wait 500 ms for the response. Without a quorum, every check takes this long,
/// and they would take all instances for dead.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_millis(300);
/// Pause before a transaction is sent again.
const SETTLE_PAUSE: Duration = Duration::from_millis(250);

/// How a registration ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Registration {
    /// This request has registered the name.
    Created {
        entry: Entry,
        /// The ID of the storage node that confirmed it.
        node: Option<u64>,
    },
    /// The name is taken, by this entry.
    Taken(Entry),
}

/// A page of the list, newest entries first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Page {
    /// At most as many as requested.
    pub entries: Vec<Entry>,
    /// Cursor for the next newer entries; `None` if there are none.
    pub newer: Option<Cursor>,
    /// Cursor for the next older entries; `None` if there are none.
    pub older: Option<Cursor>,
    /// Total number of names; only known on the first page.
    pub total: Option<u64>,
    /// The revision of the store at which the page was read.
    pub revision: i64,
}

/// The names that begin with a text.
#[derive(Debug)]
pub(crate) struct Matches {
    /// The name that is equal to the text.
    pub exact: Option<Entry>,
    /// The first of the others, in the order of their keys.
    pub longer: Vec<Entry>,
    pub has_more: bool,
}

/// Errors of the registry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// No majority of the store could be reached; nothing was stored.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// The store rejected the request, for example because it is full; nothing was stored.
    #[error("refused: {0}")]
    Refused(String),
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
    /// Whether the store gave no answer, so that waiting can help.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(
            self,
            StoreError::NoQuorum(_) | StoreError::Timeout(_) | StoreError::OutcomeUnknown(_)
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

    /// Registers `name` as `stored`, if it is still available.
    ///
    /// # Errors
    /// [`StoreError`]; within [`REGISTER_TIMEOUT`].
    pub(crate) async fn register(
        &self,
        name: &Name,
        stored: &StoredEntry,
    ) -> Result<Registration, StoreError> {
        let deadline = Instant::now() + REGISTER_TIMEOUT;
        let lost = match timeout_at(deadline, self.attempt(name, stored)).await {
            Ok(Err(StoreError::OutcomeUnknown(reason))) => reason,
            Ok(certain) => return certain,
            Err(_) => "no response in time".to_owned(),
        };
        tracing::warn!(
            name = name.shown(),
            reason = lost,
            "lost the response to a registration"
        );
        match timeout_at(deadline, self.settle(name, stored)).await {
            Ok(settled) => Ok(settled?),
            Err(_) => Err(StoreError::OutcomeUnknown(lost)),
        }
    }

    async fn attempt(&self, name: &Name, stored: &StoredEntry) -> Result<Registration, StoreError> {
        let response = self.client.txn(create_if_absent(name, stored)).await;
        outcome(stored, response.map_err(of_client)?)
    }

    /// Repeats a registration until its outcome is known. An attempt that fails says nothing about the earlier ones.
    async fn settle(&self, name: &Name, stored: &StoredEntry) -> Result<Registration, BadEntry> {
        loop {
            sleep(SETTLE_PAUSE).await;
            match self.attempt(name, stored).await {
                Ok(registration) => return Ok(registration),
                Err(StoreError::Corrupt(error)) => return Err(error),
                // A store that has become full can still be read.
                Err(StoreError::Refused(_)) => {
                    if let Ok(Some(found)) = self.find(name).await {
                        return Ok(whose(stored, found, None));
                    }
                }
                Err(error) => tracing::debug!(%error, "cannot determine the outcome of a registration yet"),
            }
        }
    }

    /// The name of a storage node, or its ID if the store does not tell.
    pub(crate) async fn node_name(&self, id: u64) -> String {
        let list = self.client.member_list(false).await;
        let mut members = list.into_iter().flat_map(|list| list.members);
        let member = members.find(|member| member.id == id && !member.name.is_empty());
        member.map_or_else(|| format!("{id:x}"), |member| member.name)
    }

    /// The entry of `start`, and up to `limit` longer names that begin with it. The number of keys read depends only
    /// on `limit`.
    ///
    /// # Errors
    /// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
    pub(crate) async fn search(&self, start: &Name, limit: usize) -> Result<Matches, StoreError> {
        let key = name_key(start);
        let request = RangeRequest {
            key: key.clone().into(),
            range_end: kv_client::prefix_end(key.as_bytes()),
            limit: at_most(limit, 1),
            ..RangeRequest::default()
        };
        let answer = self.range(request).await?;
        let (exact, longer) = match answer.kvs.as_slice() {
            [first, rest @ ..] if first.key == key.as_bytes() => {
                (Some(StoredEntry::decode(&first.value)?.entry), rest)
            }
            all => (None, all),
        };
        // As in the list, an entry that this app did not write must not hide the others.
        let decoded = longer
            .iter()
            .take(limit)
            .filter_map(|kv| StoredEntry::decode(&kv.value).ok());
        Ok(Matches {
            exact,
            longer: decoded.map(|stored| stored.entry).collect(),
            has_more: answer.more || longer.len() > limit,
        })
    }

    /// The entry of a name, if it is registered.
    ///
    /// # Errors
    /// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
    pub(crate) async fn lookup(&self, name: &Name) -> Result<Option<Entry>, StoreError> {
        Ok(self.find(name).await?.map(|stored| stored.entry))
    }

    async fn find(&self, name: &Name) -> Result<Option<StoredEntry>, StoreError> {
        let request = RangeRequest {
            key: name_key(name).into(),
            ..RangeRequest::default()
        };
        match self.range(request).await?.kvs.first() {
            Some(kv) => Ok(Some(StoredEntry::decode(&kv.value)?)),
            None => Ok(None),
        }
    }

    /// Reads a page of at most `limit` entries, newest first. The number of keys read depends only on `limit`, not
    /// on the position in the list.
    ///
    /// # Errors
    /// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
    pub(crate) async fn page(&self, cursor: Option<Cursor>, limit: usize) -> Result<Page, StoreError> {
        let (start, end) = match cursor {
            None => (BY_TIME.to_owned(), prefix_end(BY_TIME)),
            Some(Cursor::OlderThan(position)) => (after(&position.newest_first_key()), prefix_end(BY_TIME)),
            Some(Cursor::NewerThan(position)) => match self.newer_start(position, limit).await? {
                Some(start) => (start.newest_first_key(), position.newest_first_key()),
                None => (BY_TIME.to_owned(), prefix_end(BY_TIME)),
            },
        };
        let is_first = start == BY_TIME;
        let request = RangeRequest {
            key: start.into(),
            range_end: end.into(),
            limit: at_most(limit, 1),
            ..RangeRequest::default()
        };
        let answer = self.range(request).await?;
        let came_from_older = matches!(cursor, Some(Cursor::NewerThan(_))) && !is_first;
        let has_older = came_from_older || answer.kvs.len() > limit;
        let rows: Vec<_> = answer.kvs.iter().take(limit).filter_map(readable).collect();
        let edge = |row: Option<&(Position, Entry)>| row.map(|(position, _)| *position);
        Ok(Page {
            newer: edge(rows.first()).filter(|_| !is_first).map(Cursor::NewerThan),
            older: edge(rows.last()).filter(|_| has_older).map(Cursor::OlderThan),
            total: u64::try_from(answer.count).ok().filter(|_| is_first),
            revision: answer.header.map_or(0, |header| header.revision),
            entries: rows.into_iter().map(|(_, entry)| entry).collect(),
        })
    }

    /// The start of the page with the `limit` entries that are just newer than `position`. `None` if that is the
    /// first page.
    async fn newer_start(&self, position: Position, limit: usize) -> Result<Option<Position>, StoreError> {
        let request = RangeRequest {
            key: after(&position.oldest_first_key()).into(),
            range_end: prefix_end(BY_TIME_ASC).into(),
            limit: at_most(limit, 1),
            keys_only: true,
            ..RangeRequest::default()
        };
        let answer = self.range(request).await?;
        if answer.kvs.len() <= limit {
            return Ok(None);
        }
        Ok(answer
            .kvs
            .iter()
            .take(limit)
            .filter_map(|kv| Position::from_key(&kv.key))
            .next_back())
    }

    /// Checks that a majority of the store answers within [`CHECK_TIMEOUT`].
    ///
    /// # Errors
    /// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
    pub(crate) async fn check(&self) -> Result<(), StoreError> {
        let request = RangeRequest {
            key: BY_NAME.into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        match timeout(CHECK_TIMEOUT, self.range(request)).await {
            Ok(answer) => answer.map(|_| ()),
            Err(_) => Err(StoreError::Timeout(format!(
                "no response within {CHECK_TIMEOUT:?}"
            ))),
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError> {
        self.client.range(request).await.map_err(of_client)
    }
}

fn name_key(name: &Name) -> String {
    format!("{BY_NAME}{}", name.key())
}

/// The first key after `key`.
fn after(key: &str) -> String {
    format!("{key}\0")
}

fn at_most(limit: usize, and_more: usize) -> i64 {
    i64::try_from(limit.saturating_add(and_more)).unwrap_or(i64::MAX)
}

/// The transaction that registers a name: if there is no entry, it writes one and adds it to both indexes;
/// otherwise it reads the existing one.
fn create_if_absent(name: &Name, stored: &StoredEntry) -> TxnRequest {
    let key = name_key(name);
    let value = bytes::Bytes::from(stored.encode());
    let position = stored.position();
    let op = |request| RequestOp {
        request: Some(request),
    };
    let put = |key: String, value: bytes::Bytes| {
        op(Op::RequestPut(PutRequest {
            key: key.into(),
            value,
            ..PutRequest::default()
        }))
    };
    TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Create as i32,
            key: key.clone().into(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..Compare::default()
        }],
        success: vec![
            put(key.clone(), value.clone()),
            put(position.newest_first_key(), value),
            put(position.oldest_first_key(), bytes::Bytes::new()),
        ],
        failure: vec![op(Op::RequestRange(RangeRequest {
            key: key.into(),
            ..RangeRequest::default()
        }))],
    }
}

/// Interprets the response to [`create_if_absent`].
fn outcome(ours: &StoredEntry, response: TxnResponse) -> Result<Registration, StoreError> {
    let node = response.header.map(|header| header.member_id);
    if response.succeeded {
        return Ok(Registration::Created {
            entry: ours.entry.clone(),
            node,
        });
    }
    let earlier = match response.responses.into_iter().next().and_then(|op| op.response) {
        Some(OpResponse::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    };
    // The comparison failed, so there must be an entry. Otherwise the store is faulty.
    let earlier = earlier.ok_or_else(|| {
        StoreError::Refused("the store reported that the name is taken, but returned no entry".to_owned())
    })?;
    Ok(whose(ours, StoredEntry::decode(&earlier.value)?, node))
}

fn whose(ours: &StoredEntry, found: StoredEntry, node: Option<u64>) -> Registration {
    if found.id == ours.id {
        Registration::Created {
            entry: found.entry,
            node,
        }
    } else {
        Registration::Taken(found.entry)
    }
}

/// Parses a row of the newest-first index. Rows that this app did not write are skipped, so that they do not break
/// the list.
fn readable(kv: &KeyValue) -> Option<(Position, Entry)> {
    match (Position::from_key(&kv.key), StoredEntry::decode(&kv.value)) {
        (Some(position), Ok(stored)) => Some((position, stored.entry)),
        (position, stored) => {
            let key = String::from_utf8_lossy(&kv.key);
            tracing::warn!(%key, ?position, error = ?stored.err(), "ignored an entry that this app did not write");
            None
        }
    }
}

/// Converts the client's errors. Unknown ones are treated as the worst case, an unknown outcome.
fn of_client(error: Error) -> StoreError {
    match error {
        Error::Rejected { message, .. } => StoreError::Refused(message),
        Error::NoQuorum { message } => StoreError::NoQuorum(message),
        Error::Timeout { message } => StoreError::Timeout(message),
        Error::InvalidEndpoint { .. } | Error::Tls { .. } => StoreError::NoQuorum(error.to_string()),
        other => StoreError::OutcomeUnknown(other.to_string()),
    }
}
