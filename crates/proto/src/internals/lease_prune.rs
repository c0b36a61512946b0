//! The JSON of `POST /v1/leases/prune`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A request to prune idle leases. It either previews one page of matching leases, or revokes those
/// of a previewed page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PruneRequest {
    /// Excludes leases that were granted or renewed within this time.
    pub idle_ms: u64,
    /// Also excludes leases whose renewal is not overdue. Clients renew a lease after at most half
    /// of its TTL, and the node adds a margin for delays.
    pub idle_for_half_ttl: bool,
    /// Includes leases that have keys.
    pub with_keys: bool,
    /// Previews only the leases of this user or address; `None` for those of all clients.
    pub granted_by: Option<String>,
    /// Previews only the leases with this TTL. Release 0.1.5 rejects this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_s: Option<i64>,
    /// The [`PruneReport::next`] of the previous page; `None` for the first page.
    pub from: Option<i64>,
    /// The leases to revoke. Without them, the request is a preview.
    pub revoke: Option<Vec<i64>>,
    /// The [`PruneReport::revision`] of the preview. A lease is not revoked if it has a key that
    /// was written after that revision.
    pub previewed: i64,
}

/// The leases that were selected or revoked. The fields after `revision` describe only previews.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneReport {
    /// The IDs of the leases.
    pub ids: Vec<i64>,
    /// The store's revision.
    pub revision: i64,
    /// The number of keys that are attached to the leases in `ids`.
    pub keys: u64,
    /// The number of leases that each client granted, keyed by a description of the client.
    pub granted_by: BTreeMap<String, u64>,
    /// Leases that were excluded because they were granted or renewed recently.
    pub recent: u64,
    /// Leases that were excluded because the member does not know who granted them.
    pub unattributed: u64,
    /// Leases in `ids` whose renewal is not overdue, so that a healthy client may hold them. `None`
    /// from release 0.1.5, which also omits the three following fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_overdue: Option<u64>,
    /// The number of leases in `ids` with each TTL in seconds.
    #[serde(default)]
    pub by_ttl: BTreeMap<i64, u64>,
    /// The number of `recent` leases with each TTL in seconds.
    #[serde(default)]
    pub recent_by_ttl: BTreeMap<i64, u64>,
    /// The number of `keys` with each first path segment. A lease with very many keys is not
    /// counted completely.
    #[serde(default)]
    pub keys_by_prefix: BTreeMap<String, u64>,
    /// Where the next page begins, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<i64>,
}
