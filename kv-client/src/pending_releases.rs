//! The locks that a client is releasing in the background, so that `try_lock` does not mistake them
//! for held.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// The name of the lock for each lease that is being revoked.
#[derive(Debug, Default)]
pub(crate) struct PendingReleases(Mutex<HashMap<i64, Bytes>>);

impl PendingReleases {
    pub(crate) fn add(&self, lease_id: i64, lock_name: Bytes) {
        self.names().insert(lease_id, lock_name);
    }

    pub(crate) fn remove(&self, lease_id: i64) {
        self.names().remove(&lease_id);
    }

    pub(crate) fn leases_of(&self, lock_name: &[u8]) -> Vec<i64> {
        let names = self.names();
        let of_lock = names.iter().filter(|(_, name)| name[..] == *lock_name);
        of_lock.map(|(lease_id, _)| *lease_id).collect()
    }

    fn names(&self) -> MutexGuard<'_, HashMap<i64, Bytes>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
