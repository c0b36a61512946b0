//! Counts the watches of each client, and shares the node's limit among them.

use std::{cmp::Reverse, collections::BTreeMap};

use crate::telemetry::client_id::ClientId;

/// Maximum number of watches on a node.
pub(super) const WATCHES_MAX: usize = 1 << 18;
/// A client may hold this many watches for each free one. So it gets seven eighths of what the
/// others leave, and the client with the most watches is always rejected first.
const HELD_PER_FREE_MAX: usize = 7;

/// The clients that have watches.
#[derive(Default)]
pub(super) struct Holders {
    counts: BTreeMap<ClientId, usize>,
    total: usize,
}

impl Holders {
    /// Counts a new watch. Returns `false` if the client has used up its share.
    pub(super) fn admit(&mut self, client: &ClientId) -> bool {
        let held = self.counts.get(client).copied().unwrap_or(0);
        if held >= HELD_PER_FREE_MAX * (WATCHES_MAX - self.total) {
            return false;
        }

        self.counts.insert(client.clone(), held + 1);
        self.total += 1;
        true
    }

    pub(super) fn release(&mut self, client: &ClientId) {
        let held = self.counts.get_mut(client).expect("the watch was admitted");
        *held -= 1;
        if *held == 0 {
            self.counts.remove(client);
        }
        self.total -= 1;
    }

    pub(super) fn largest_first(&self) -> Vec<(ClientId, u64)> {
        let mut holders: Vec<_> = self
            .counts
            .iter()
            .map(|(client, held)| (client.clone(), *held as u64))
            .collect();
        holders.sort_by_key(|(_, held)| Reverse(*held));
        holders
    }
}
