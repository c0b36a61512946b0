//! Counts the requests that each client has in flight to a service, so that no client can use up
//! its limit alone.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// The number of requests in flight, by client. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shares(Arc<Mutex<BTreeMap<IpAddr, usize>>>);

/// One request of a client. It counts until this is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    shares: Shares,
    client: IpAddr,
}

impl Shares {
    /// Counts a request; `None` if its client already has as many as are `free`. This is the rule
    /// of [`kv_serve`] for a whole listener: a client gets at most half of what was free.
    pub(crate) fn take(&self, address: IpAddr, free: usize) -> Option<Share> {
        let client = kv_serve::client_of(address);
        let mut counts = self.0.lock();
        let own = counts.get(&client).copied().unwrap_or(0);
        (own < free).then(|| {
            counts.insert(client, own + 1);
            Share {
                shares: self.clone(),
                client,
            }
        })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut counts = self.shares.0.lock();
        match counts.get_mut(&self.client) {
            Some(own) if *own > 1 => *own -= 1,
            _ => drop(counts.remove(&self.client)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_gets_half_of_what_is_free() {
        let shares = Shares::default();
        let mut taken = Vec::new();
        for (client, expected) in [(1, 8), (2, 12), (3, 14), (1, 14)] {
            while let Some(share) = shares.take([10, 0, 0, client].into(), 16 - taken.len()) {
                taken.push(share);
            }
            assert_eq!(taken.len(), expected, "client {client}");
        }
        taken.clear();
        assert!(shares.0.lock().is_empty());
    }
}
