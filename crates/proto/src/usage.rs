//! The JSON of `GET /v1/cluster/usage`: who loads the store, and what fills it.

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
    /// The prefixes with the most data. A prefix includes the longer ones.
    pub largest: Vec<Size>,
}

/// Requests to all members in about the last second.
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

/// The existing keys with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Size {
    /// The prefix, which ends with a slash, or a whole key without one.
    pub prefix: String,
    /// Number of keys.
    pub keys: u64,
    /// Bytes of the keys and their current values, before compression.
    pub bytes: u64,
}
