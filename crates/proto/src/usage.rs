//! The JSON of `GET /v1/cluster/usage`: which clients cause load, and which prefixes use space.

use serde::{Deserialize, Serialize};

/// The heaviest users of a cluster. Each list begins with the heaviest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Usage {
    /// Requests by user. Clients that have not authenticated have an empty name.
    pub users: Vec<Rate>,
    /// Requests by the address of the client.
    pub addresses: Vec<Rate>,
    /// Requests by the prefix of their first key.
    pub prefixes: Vec<Rate>,
    /// The prefixes with the most data, including history. A prefix includes the longer ones.
    pub largest: Vec<Size>,
    /// The leases of the cluster. Releases before 0.1.5 send neither this nor the later fields.
    pub leases: Leases,
    /// Open watches on all members, by client.
    pub watch_holders: Vec<Holder>,
    /// Leases by the client that granted them.
    pub lease_holders: Vec<Holder>,
    /// The prefix quotas that have recently rejected writes, and then the fullest.
    pub quotas: Vec<PrefixQuota>,
}

/// The request rate of a user, address or prefix, over all members and about the last second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Rate {
    /// The user, address or prefix.
    pub name: String,
    /// Reads per second.
    pub reads_per_s: f64,
    /// Writes per second.
    pub writes_per_s: f64,
}

/// The number and size of the keys under a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Size {
    /// The prefix, which ends with a slash, or a whole key without one.
    pub prefix: String,
    /// Number of existing keys.
    pub keys: u64,
    /// Bytes of the keys and their current values, before compression.
    pub bytes: u64,
    /// The size that counts against a prefix quota: `bytes`, the history, and an overhead for each
    /// write. Releases before 0.1.5 do not send it.
    pub total_bytes: u64,
    /// The part of `total_bytes` that a compaction would free.
    pub history_bytes: u64,
}

/// The leases of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Leases {
    /// Number of leases.
    pub count: u64,
    /// Number of leases to which no key is attached.
    pub without_keys: u64,
    /// The bytes that the leases with keys count against the store's quota.
    pub bytes: u64,
}

/// A client that holds watches or leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Holder {
    /// `user`, `address` for a client that has not authenticated, or `unknown`.
    pub kind: String,
    /// The user or the address; empty if it is unknown.
    pub name: String,
    /// Number of watches or leases.
    pub count: u64,
}

/// The quota of a prefix, and its usage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PrefixQuota {
    /// The prefix.
    pub prefix: String,
    /// Bytes in use, including history.
    pub bytes: u64,
    /// Number of existing keys.
    pub keys: u64,
    /// The limit on `bytes`; `None` for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_max: Option<u64>,
    /// The limit on `keys`; `None` for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys_max: Option<u64>,
    /// How full the quota is by bytes or by keys, whichever is higher. It can exceed 100.
    pub percent: u64,
}
