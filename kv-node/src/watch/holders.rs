//! Counts the watches of each client, and shares the node's limit among them.

use std::{cmp::Reverse, collections::BTreeMap};

use crate::telemetry::client_id::ClientId;

/// Maximum number of watches on a node.
pub(super) const WATCHES_MAX: usize = 1 << 18;
/// A client may hold this many watches for each slot that is still free. It thus gets seven eighths
/// of the slots that other clients do not use, and the client with the most watches is always
/// rejected first.
const WATCHES_PER_FREE_SLOT_MAX: usize = 7;

/// The number of watches of each client.
#[derive(Default)]
pub(super) struct WatchCounts {
    by_client: BTreeMap<ClientId, usize>,
    total: usize,
}

impl WatchCounts {
    /// Counts a new watch. Returns `false` if the client has used up its share.
    pub(super) fn admit(&mut self, client: &ClientId) -> bool {
        let count = self.by_client.get(client).copied().unwrap_or(0);
        let free_slots = WATCHES_MAX - self.total;
        if count >= WATCHES_PER_FREE_SLOT_MAX * free_slots {
            return false;
        }

        self.by_client.insert(client.clone(), count + 1);
        self.total += 1;
        true
    }

    pub(super) fn release(&mut self, client: &ClientId) {
        let count = self
            .by_client
            .get_mut(client)
            .expect("the watch was admitted");
        *count -= 1;
        if *count == 0 {
            self.by_client.remove(client);
        }
        self.total -= 1;
    }

    pub(super) fn largest_first(&self) -> Vec<(ClientId, u64)> {
        let mut holders: Vec<_> = self
            .by_client
            .iter()
            .map(|(client, count)| (client.clone(), *count as u64))
            .collect();
        holders.sort_by_key(|(_, count)| Reverse(*count));
        holders
    }
}
