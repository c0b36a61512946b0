//! Queries about leases.

use crate::State;
use crate::footprint::LEASE_BYTES;
use crate::lease_grants::LeaseGrants;
use crate::lease_table::LeaseSummary;

/// The number and size of all leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseUsage {
    /// All leases.
    pub count: u64,
    /// Those that have no keys.
    pub without_keys: u64,
    /// The memory that counts towards the store's quota: that of the leases with keys.
    pub memory_bytes: u64,
}

impl State {
    /// The number and size of all leases, in constant time.
    pub fn lease_usage(&self) -> LeaseUsage {
        let total = self.leases.grants().total();
        let keyless_lease_bytes = total.without_keys * LEASE_BYTES;
        LeaseUsage {
            count: total.count,
            without_keys: total.without_keys,
            memory_bytes: self.leases.memory_bytes() - keyless_lease_bytes,
        }
    }

    /// An estimate of the memory that the keys, their unswept writes and the leases take.
    pub fn memory_bytes(&self) -> u64 {
        self.index.memory_bytes() + self.leases.memory_bytes()
    }

    /// The memory that counts towards the store's quota. Leases without keys have their own limit.
    pub fn quota_memory_bytes(&self) -> u64 {
        self.index.memory_bytes() + self.lease_usage().memory_bytes
    }

    /// The numbers of live leases by the client that granted them, as far as this member knows it.
    pub fn lease_grants(&self) -> &LeaseGrants {
        self.leases.grants()
    }

    /// Whether any key is attached to its implicit lease.
    pub fn has_implicit_leases(&self) -> bool {
        self.leases.has_implicit_leases()
    }

    /// The lease of a key; 0 if it has none.
    pub fn lease_of_key(&self, key: &[u8]) -> i64 {
        self.leases.lease_of_key(key)
    }

    /// The leases from the ID `first` on, in ascending order.
    pub fn leases_from(&self, first: i64) -> impl Iterator<Item = LeaseSummary> {
        self.leases.lease_summaries_from(first)
    }
}
