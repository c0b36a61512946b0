//! Requests from a client.

use serde::{Deserialize, Serialize};

/// A request as the client sent it. Keys and values are text, because the harness chooses them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Reads keys. The read is linearizable unless `serializable` is set, and returns the current
    /// state unless a `revision` is given.
    Read {
        /// The keys to read.
        keys: Keys,
        /// Whether the read is serializable, so that it can return an older state.
        #[serde(default, skip_serializing_if = "is_default")]
        serializable: bool,
        /// The revision to read at; `None` for the current one.
        #[serde(default, skip_serializing_if = "is_default")]
        revision: Option<u64>,
    },
    /// Sets a key.
    Put {
        /// The key.
        key: String,
        /// The new value.
        value: String,
        /// The lease to attach the key to.
        #[serde(default, skip_serializing_if = "is_default")]
        lease: Option<i64>,
    },
    /// Deletes keys.
    Delete {
        /// The keys to delete.
        keys: Keys,
    },
    /// Sets a key if it has the expected value. This is a transaction that compares the value, or
    /// the version with 0 if the key must not exist.
    CompareAndSet {
        /// The key.
        key: String,
        /// The expected value; `None` if the key must not exist.
        expected: Option<String>,
        /// The new value.
        value: String,
    },
    /// A transaction.
    Txn(Txn),
    /// Adds an element to a set by putting the key `set` + `element` with the element as its value.
    /// Each element is added only once in a run.
    SetAdd {
        /// The key prefix of the set.
        set: String,
        /// The new element.
        element: String,
    },
    /// Reads all elements of a set, that is, all keys with its prefix.
    SetRead {
        /// The key prefix of the set.
        set: String,
        /// Whether the read is serializable, so that it can return an older state.
        #[serde(default, skip_serializing_if = "is_default")]
        serializable: bool,
    },
    /// Watches keys. A watch has one record for each time it is opened on a node.
    Watch {
        /// Identifies the watch. If it is interrupted and resumed, all its records have the same
        /// number, and `start_revision` of each is the revision after the last one received in the
        /// previous record.
        watch: u64,
        /// The keys to watch.
        keys: Keys,
        /// The first revision to watch. `None` starts after the revision of the
        /// [`Answer`](super::Answer), which is taken from the response that confirmed the creation
        /// of the watch.
        #[serde(default, skip_serializing_if = "is_default")]
        start_revision: Option<u64>,
        /// Whether events should include the previous state of the key.
        #[serde(default, skip_serializing_if = "is_default")]
        prev_kv: bool,
    },
    /// Acquires a lock, waiting until it is free.
    LockAcquire {
        /// The name of the lock. The owner's key begins with `name` + `/`.
        name: String,
        /// The owner's lease. If it is `None`, the node grants a lease whose ID is unknown, so only
        /// the order of the fencing tokens is checked.
        #[serde(default, skip_serializing_if = "is_default")]
        lease: Option<i64>,
    },
    /// Releases a lock.
    LockRelease {
        /// The name of the lock.
        name: String,
        /// The owner's key, from [`Reply::Lock`](super::Reply::Lock).
        key: String,
    },
    /// Grants a lease.
    LeaseGrant {
        /// The ID of the lease. The harness chooses it, so that it is known even if the outcome is
        /// not.
        lease: i64,
        /// The TTL in seconds.
        ttl_s: u64,
    },
    /// Renews a lease.
    LeaseKeepAlive {
        /// The ID of the lease.
        lease: i64,
    },
    /// Gets the remaining TTL of a lease.
    LeaseTimeToLive {
        /// The ID of the lease.
        lease: i64,
    },
    /// Revokes a lease.
    LeaseRevoke {
        /// The ID of the lease.
        lease: i64,
    },
    /// Gets the hash of one node's data.
    Hash {
        /// The last revision to include; `None` for the node's latest.
        #[serde(default, skip_serializing_if = "is_default")]
        revision: Option<u64>,
    },
    /// Compacts the history before a revision.
    Compact {
        /// The oldest revision that can still be read.
        revision: u64,
    },
}

impl Request {
    /// Whether this is a serializable read, which can return an older state.
    pub fn is_serializable(&self) -> bool {
        matches!(
            self,
            Request::Read {
                serializable: true,
                ..
            } | Request::SetRead {
                serializable: true,
                ..
            }
        )
    }

    /// The revision to read at, if one was requested.
    pub fn as_of(&self) -> Option<u64> {
        match self {
            Request::Read { revision, .. } => *revision,
            _ => None,
        }
    }
}

/// One key or all keys with a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Keys {
    /// A single key.
    Key(String),
    /// All keys with this prefix.
    Prefix(String),
}

impl Keys {
    /// Whether `key` is included.
    pub fn contain(&self, key: &str) -> bool {
        match self {
            Keys::Key(single_key) => single_key == key,
            Keys::Prefix(prefix) => key.starts_with(prefix.as_str()),
        }
    }
}

/// A transaction. It executes `then` if all compares succeed, and `otherwise` if not.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Txn {
    /// Conditions on the state before the transaction.
    pub compares: Vec<Compare>,
    /// The operations to execute if all compares succeed.
    pub then: Vec<Op>,
    /// The operations to execute if a compare fails.
    #[serde(rename = "else")]
    pub otherwise: Vec<Op>,
}

/// Compares one property of a key. For a key that does not exist, the revisions and the version are
/// 0, and comparing the value always fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key.
    pub key: String,
    /// The expected property.
    pub is: RecordedCondition,
}

/// The property of a key to compare for equality.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordedCondition {
    /// The value.
    Value(String),
    /// Number of writes since the key was created.
    Version(u64),
    /// The revision that created the key. Lock owners compare it to check that they still hold the
    /// lock.
    CreateRevision(u64),
    /// The revision of the last write to the key.
    ModRevision(u64),
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// Reads keys.
    Read(Keys),
    /// Sets a key.
    Put {
        /// The key.
        key: String,
        /// The new value.
        value: String,
        /// The lease to attach the key to.
        #[serde(default, skip_serializing_if = "is_default")]
        lease: Option<i64>,
    },
    /// Deletes keys.
    Delete(Keys),
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
