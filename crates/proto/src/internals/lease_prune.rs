//! The JSON of `POST /v1/leases/prune`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Previews one page of leases, or revokes those of a previewed page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PruneRequest {
    /// Spares leases that were granted or renewed within this time.
    pub idle_ms: u64,
    /// Also spares leases that were granted or renewed within half of their TTL. etcd's clients
    /// renew a lease after a third of it.
    pub idle_for_half_ttl: bool,
    /// Includes leases that have keys.
    pub with_keys: bool,
    /// Previews only the leases of this user or address; `None` for those of all clients.
    pub granted_by: Option<String>,
    /// The [`PruneReport::next`] of the previous page; `None` for the first page.
    pub from: Option<i64>,
    /// The leases to revoke. Without them, the request is a preview.
    pub revoke: Option<Vec<i64>>,
    /// The [`PruneReport::revision`] of their preview. A lease with a newer key is spared.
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
    /// The number of leases by a description of the client that granted them.
    pub granted_by: BTreeMap<String, u64>,
    /// Leases that were spared because they were granted or renewed recently.
    pub recent: u64,
    /// Leases that were spared because the member does not know who granted them.
    pub unattributed: u64,
    /// Where the next page begins, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<i64>,
}
