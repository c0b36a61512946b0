//! Counts the requests that each client has in flight to a service, so that no client can use up
//! its limit alone.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// The number of requests in flight, by client. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientShares(Arc<Mutex<BTreeMap<IpAddr, usize>>>);

/// One request of a client. It counts until this is dropped.
#[derive(Debug)]
pub(crate) struct ShareGuard {
    shares: ClientShares,
    client: IpAddr,
}

impl ClientShares {
    /// Counts a request; `None` if its client already has `free_slots` or more in flight.
    ///
    /// Each request also takes a free slot, so a client stops at half of the slots that other
    /// clients are not using. [`kv_serve`] applies the same rule to a whole listener.
    pub(crate) fn try_acquire(&self, address: IpAddr, free_slots: usize) -> Option<ShareGuard> {
        // All addresses of an IPv6 /64 network count as one client.
        let client = kv_serve::client_of(address);
        let mut counts = self.0.lock();
        let in_flight = counts.get(&client).copied().unwrap_or(0);
        if in_flight >= free_slots {
            return None;
        }

        counts.insert(client, in_flight + 1);
        Some(ShareGuard {
            shares: self.clone(),
            client,
        })
    }
}

impl Drop for ShareGuard {
    fn drop(&mut self) {
        let mut counts = self.shares.0.lock();
        match counts.get_mut(&self.client) {
            Some(in_flight) if *in_flight > 1 => *in_flight -= 1,
            _ => drop(counts.remove(&self.client)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_gets_half_of_the_free_slots() {
        let shares = ClientShares::default();
        let mut guards = Vec::new();

        // There are 16 slots. `expected` is the number that all clients hold together afterwards.
        for (client, expected) in [(1, 8), (2, 12), (3, 14), (1, 14)] {
            while let Some(share) = shares.try_acquire([10, 0, 0, client].into(), 16 - guards.len())
            {
                guards.push(share);
            }
            assert_eq!(guards.len(), expected, "client {client}");
        }

        guards.clear();
        assert!(shares.0.lock().is_empty());
    }
}
