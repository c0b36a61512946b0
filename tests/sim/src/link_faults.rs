//! Partial faults of network links, and faults of name servers.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// One direction between two hosts: the sender and the receiver.
pub(crate) type Link = (usize, usize);

/// The largest message that passes a link with [`LinkFault::DropsLarge`].
const MTU_BYTES: usize = 1400;

/// What is wrong with a link, in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LinkFault {
    /// A large message never arrives, which also blocks all later messages on its connection.
    DropsLarge,
    /// A firewall drops the connections that are opened in this direction.
    Closed,
    /// Added latency: each message takes `ms` longer.
    Far { ms: u64 },
    /// All connections on the link share this bandwidth.
    #[serde(rename = "thin")]
    LowBandwidth { bytes_per_s: u64 },
}

/// How name servers answer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DnsBehavior {
    #[default]
    #[serde(rename = "sound")]
    Healthy,
    /// Lookups succeed, but take as long as the usual timeout of a resolver.
    Slow,
    Failing,
}

/// The current partial faults of a network.
#[derive(Default)]
pub(crate) struct NetworkFaults {
    pub links: BTreeMap<Link, LinkFault>,
    pub dns: DnsBehavior,
    /// When each low-bandwidth link will have sent its queued bytes.
    busy_until: BTreeMap<Link, Instant>,
}

impl NetworkFaults {
    /// Whether a firewall drops the connections that are opened in the direction of `link`.
    pub(crate) fn is_firewalled(&self, link: Link) -> bool {
        self.links.get(&link) == Some(&LinkFault::Closed)
    }

    pub(crate) fn should_drop(&self, link: Link, bytes: usize) -> bool {
        bytes > MTU_BYTES && self.links.get(&link) == Some(&LinkFault::DropsLarge)
    }

    pub(crate) fn added_latency(&self, link: Link) -> Duration {
        match self.links.get(&link) {
            Some(LinkFault::Far { ms }) => Duration::from_millis(*ms),
            _ => Duration::ZERO,
        }
    }

    /// Queues bytes on a link. Returns when they will have been sent, if the link's bandwidth is
    /// limited.
    pub(crate) fn enqueue(&mut self, link: Link, bytes: usize) -> Option<Instant> {
        let LinkFault::LowBandwidth { bytes_per_s } = self.links.get(&link)? else {
            return None;
        };

        let now = Instant::now();
        let sent_at = self.busy_until.entry(link).or_insert(now);
        *sent_at =
            now.max(*sent_at) + Duration::from_micros(bytes as u64 * 1_000_000 / bytes_per_s);
        Some(*sent_at)
    }
}
