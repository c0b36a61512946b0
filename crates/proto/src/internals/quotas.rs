//! The JSON of `/v1/quotas`: limits on the bytes and keys under a prefix.

use serde::{Deserialize, Serialize};

/// The response of `GET /v1/quotas`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaList {
    /// The quotas of the prefixes that the caller can read, ordered by prefix.
    pub quotas: Vec<QuotaEntry>,
    /// False while a member does not support quotas.
    pub enforced: bool,
}

/// A quota and its usage. Also the response of `PUT /v1/quotas`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaEntry {
    /// The prefix.
    pub prefix: String,
    /// The bytes in use, including history.
    pub bytes: u64,
    /// The number of keys.
    pub keys: u64,
    /// The limit on `bytes`; `None` for no limit.
    pub bytes_max: Option<u64>,
    /// The limit on `keys`; `None` for no limit.
    pub keys_max: Option<u64>,
    /// The writes that the quota has rejected since the responding node loaded its state.
    pub rejected_writes: u64,
}

/// The body of `PUT /v1/quotas`. Unknown fields are errors, because a typo would remove a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuotaLimits {
    /// The maximum size, including history; `None` for no limit.
    pub bytes_max: Option<u64>,
    /// The maximum number of keys; `None` for no limit.
    pub keys_max: Option<u64>,
}
