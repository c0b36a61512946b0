//! Responses from a node.

use serde::{Deserialize, Serialize};

/// The response to an operation that was executed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The revision in the response header: for a write, the revision it created; for a read, the
    /// latest revision on the node.
    pub revision: u64,
    /// The rest of the response.
    pub reply: Reply,
}

/// The content of a response, depending on the [`Request`](super::Request).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// Response to `Read`: the keys found, in key order.
    Read(Vec<KeyValue>),
    /// Response to `Put`.
    Put,
    /// Response to `Delete`.
    Delete {
        /// Number of deleted keys.
        deleted: u64,
    },
    /// Response to `CompareAndSet`.
    CompareAndSet {
        /// Whether the key had the expected value and was set to the new one.
        succeeded: bool,
    },
    /// Response to `Txn`.
    Txn(TxnReply),
    /// Response to `SetAdd`.
    SetAdd,
    /// Response to `SetRead`: the elements, that is, the keys without the prefix, in order.
    SetRead(Vec<String>),
    /// Response to `Watch`: everything received until the watch ended.
    Watch {
        /// Responses with events and progress notifications, in the order received. The response
        /// that confirms the creation of the watch is not included.
        responses: Vec<WatchResponse>,
        /// Why the watch ended.
        end: WatchEnd,
    },
    /// Response to `LockAcquire`: the lock is acquired, and was held at the revision of the
    /// response.
    Lock {
        /// The owner's key.
        key: String,
        /// The fencing token: the revision that created the key.
        fencing: u64,
    },
    /// Response to `LockRelease`.
    LockReleased,
    /// Response to `LeaseGrant`, `LeaseKeepAlive` and `LeaseTimeToLive`.
    Lease {
        /// Remaining TTL in seconds; 0 if there is no such lease. Responses to `LeaseTimeToLive`
        /// round it down, so the checkers ignore that value.
        ttl_s: u64,
    },
    /// Response to `LeaseRevoke`.
    LeaseRevoked,
    /// Response to `Hash`.
    Hash {
        /// Hash of the node's data.
        hash: u64,
        /// The last revision included in the hash.
        revision: u64,
        /// The revision up to which the node's data was compacted.
        compact_revision: u64,
    },
    /// Response to `Compact`.
    Compacted,
}

/// A key and its value at some revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision of the last write to the key.
    pub mod_revision: u64,
    /// Number of writes since the key was created.
    pub version: u64,
    /// The lease that the key is attached to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<i64>,
}

/// The response to a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// Whether all compares succeeded.
    pub succeeded: bool,
    /// One response for each operation of the executed branch.
    pub results: Vec<OpReply>,
}

/// The response to one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OpReply {
    /// The keys found, in key order.
    Read(Vec<KeyValue>),
    /// The key was set.
    Put,
    /// Number of deleted keys.
    Delete(u64),
}

/// One response of a watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchResponse {
    /// When the response arrived, in nanoseconds since the run began.
    pub at_ns: u64,
    /// The revision in the response header.
    pub revision: u64,
    /// The events. Empty for a progress notification, which means that all events up to `revision`
    /// have been delivered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<Event>,
}

/// One change of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// The key was set.
    Put {
        /// The new state of the key.
        kv: KeyValue,
        /// The previous state of the key, if it was requested and the key existed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prev: Option<KeyValue>,
    },
    /// The key was deleted.
    Delete {
        /// The key.
        key: String,
        /// The revision that deleted the key.
        revision: u64,
        /// The previous state of the key, if it was requested and the key existed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prev: Option<KeyValue>,
    },
}

impl Event {
    /// The key that changed.
    pub fn key(&self) -> &str {
        match self {
            Event::Put { kv, .. } => &kv.key,
            Event::Delete { key, .. } => key,
        }
    }

    /// The revision that changed it.
    pub fn revision(&self) -> u64 {
        match self {
            Event::Put { kv, .. } => kv.mod_revision,
            Event::Delete { revision, .. } => *revision,
        }
    }

    /// The previous state of the key, if the event contains it.
    pub fn prev(&self) -> Option<&KeyValue> {
        match self {
            Event::Put { prev, .. } | Event::Delete { prev, .. } => prev.as_ref(),
        }
    }
}

/// Why a watch ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WatchEnd {
    /// The client closed the watch, or the run ended.
    Closed,
    /// The connection or the node failed; contains the error.
    Broken(String),
    /// The node reported that the requested revision was compacted.
    Compacted {
        /// The oldest revision that is still available.
        compact_revision: u64,
    },
    /// The node canceled the watch for another reason.
    Canceled(String),
}
