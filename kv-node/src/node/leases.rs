//! Counts leases by the client that requested them (the grantor), and limits leases without keys.
//!
//! Such leases do not count towards the quota, so leaking them blocks no writes. The node that
//! receives a grant checks the limit, because members differ in what they know about grantors.

use std::cmp::Reverse;

use kv_core::{Caller, GRANTORS_MAX, Grantor, LeaseCounts, is_implicit_lease};

use super::Node;
use crate::{format::protocol::Feature, telemetry::client_id::ClientId};

/// The limit on leases without keys is the quota divided by this.
const QUOTA_BYTES_PER_KEYLESS_LEASE: u64 = 4 << 10;
/// The limit on leases without keys is at least this, however small the quota is.
const KEYLESS_LEASES_MIN: u64 = 1024;
/// Each client can hold this many leases without keys, whatever the others hold.
const GUARANTEED_LEASES_MIN: u64 = 16;

impl From<&Grantor> for ClientId {
    fn from(grantor: &Grantor) -> ClientId {
        match grantor {
            Grantor::User(name) => ClientId::User(name.clone()),
            Grantor::Address(address) => ClientId::Address(*address),
            Grantor::Unknown => ClientId::Unknown,
        }
    }
}

impl Node {
    /// The number of leases of each grantor in the whole cluster, largest first.
    pub(crate) fn lease_holders(&self) -> Vec<(ClientId, u64)> {
        let mut holders: Vec<_> = self.store().with_state(|state| {
            state
                .lease_grants()
                .by_grantor()
                .map(|(grantor, leases)| (ClientId::from(grantor), leases.count))
                .collect()
        });
        holders.sort_by_key(|(_, count)| Reverse(*count));
        holders
    }

    /// The number of leases without keys at which the clients that hold the most are refused more.
    pub(crate) fn keyless_leases_max(&self) -> u64 {
        let by_quota = self.inner.space.quota_bytes() / QUOTA_BYTES_PER_KEYLESS_LEASE;
        let limit = self.inner.keyless_leases_max;
        limit.unwrap_or(by_quota.max(KEYLESS_LEASES_MIN))
    }

    /// Whether [`Node::admits_lease`] may reject any client.
    pub(crate) fn is_at_lease_limit(&self) -> bool {
        self.store()
            .with_state(kv_core::State::lease_usage)
            .without_keys
            >= self.keyless_leases_max()
    }

    /// Whether a put of this key with a TTL ends the key's implicit lease. It then adds no lease,
    /// so the limit must not stop an application that shares its address with one that leaks.
    pub(crate) fn replaces_lease(&self, key: &[u8]) -> bool {
        let lease = self.store().with_state(|state| state.lease_of_key(key));
        is_implicit_lease(lease, key) && self.may_use(Feature::BulkRevocation)
    }

    /// Whether this client may grant another lease.
    pub(crate) fn admits_lease(&self, caller: &Caller, address: &str) -> bool {
        let (cluster_leases, client_leases) = self.store().with_state(|state| {
            let grants = state.lease_grants();
            let grantor = Grantor::new(state.auth(), caller, address);
            (grants.total(), grants.counts_for(&grantor))
        });

        // Replaced leases remain in a cluster that is compatible with 0.1.5. The leader revokes
        // them soon, so they do not count.
        let revokes_replaced = self.may_use(Feature::BulkRevocation);
        let count_towards_limit = |leases: LeaseCounts| {
            leases.without_keys - if revokes_replaced { leases.replaced } else { 0 }
        };
        count_towards_limit(client_leases)
            < client_lease_limit(
                count_towards_limit(cluster_leases),
                self.keyless_leases_max(),
            )
    }
}

/// How many leases without keys one client may hold, while all together hold `total`.
///
/// Beyond `limit` there is a reserve of a quarter of it, and a client may hold as many leases as
/// remain in that reserve. That stops the largest holders first. Deleting keys can leave any number
/// of leases without keys, so each client is also guaranteed a few. The sum of the guarantees is
/// bounded, because the state tracks at most `GRANTORS_MAX` clients.
fn client_lease_limit(total: u64, limit: u64) -> u64 {
    if total < limit {
        return limit;
    }

    let remaining_reserve = (limit + limit / 4).saturating_sub(total);
    let guaranteed = (limit / GRANTORS_MAX as u64).max(GUARANTEED_LEASES_MIN);
    remaining_reserve.max(guaranteed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_further_leaking_client_gets_less_but_never_nothing() {
        let mut total = 0;
        // Seven clients, one after the other, each take as many leases as they can.
        let leases_per_client = [(); 7].map(|()| {
            let mut client_leases = 0;
            while client_leases < client_lease_limit(total, 1024) {
                client_leases += 1;
                total += 1;
            }
            client_leases
        });

        assert_eq!(leases_per_client, [1024, 128, 64, 32, 16, 16, 16]);
    }
}
