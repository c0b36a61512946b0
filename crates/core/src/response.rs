//! Responses to commands and reads.

use serde::{Deserialize, Serialize};

use crate::{Alarm, Error, KeyValue, nesting};

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The revision for the header of the response: the current one after the command.
    pub revision: i64,
    /// The response, or why the command had no effect.
    pub result: Result<Response, Error>,
}

/// The response to a command or to an operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The response to a put.
    Put {
        /// The previous key-value pair, if requested and if the key existed.
        prev_kv: Option<KeyValue>,
    },
    /// The response to a deletion.
    DeleteRange {
        /// The number of deleted keys.
        deleted: i64,
        /// The deleted key-value pairs in key order, if requested.
        prev_kvs: Vec<KeyValue>,
    },
    /// The response to a read.
    Range(RangeResult),
    /// The response to a transaction.
    Txn {
        /// Whether all conditions held.
        succeeded: bool,
        /// One response for each operation of the branch taken, with the revision for its header.
        /// That is 0 for nested transactions, because etcd omits it there.
        #[serde(deserialize_with = "nesting::deserialize_nested")]
        responses: Vec<(i64, Response)>,
    },
    /// The response to a compaction.
    Compact,
    /// The response to a change of users or roles.
    Auth,
    /// The response to a lease grant.
    LeaseGrant {
        /// The lease ID.
        id: i64,
        /// The granted TTL in seconds.
        ttl_s: i64,
    },
    /// The response to a lease revocation.
    LeaseRevoke,
    /// The response to lease renewals.
    LeaseRenew {
        /// The TTL of each lease in seconds; 0 if it does not exist.
        ttls_s: Vec<i64>,
    },
    /// The response to a change of an alarm.
    Alarm {
        /// The alarm that is now raised or was cleared; `None` if there was none to clear.
        alarm: Option<Alarm>,
    },
    /// The response to the expiry of leases.
    LeaseExpire {
        /// The leases that were ended.
        expired: Vec<i64>,
    },
    /// The response to a change of a standby.
    Standby,
}

/// The result of a read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeResult {
    /// The key-value pairs, in the requested order.
    pub kvs: Vec<KeyValue>,
    /// Whether there are more keys than the limit allowed.
    pub more: bool,
    /// The number of keys in the range at that revision, regardless of the limit and the revision
    /// filters.
    pub count: i64,
}
