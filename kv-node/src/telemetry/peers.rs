//! The metrics of traffic and heartbeats, for each other member.
//!
//! A recorder never forgets a series, and members come and go. So the values are kept here, and
//! `api::metrics` shows those of the current members.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use metrics::Counter;
use parking_lot::Mutex;

use super::{
    catalog,
    metrics::{TrafficCounters, exponential_buckets},
};

/// Upper bounds for round trips between members, in seconds: etcd's, up to 3.3 s.
pub(crate) const ROUND_TRIP_BUCKETS: [f64; 16] = exponential_buckets(0.000_1);
/// The most members that are counted. Far more than a cluster has at one time.
const PEERS_MAX: usize = 256;

/// By member ID. All nodes in this process share it.
static PEERS: Mutex<BTreeMap<u64, Peer>> = Mutex::new(BTreeMap::new());

struct Peer {
    received_bytes: Arc<AtomicU64>,
    sent_bytes: Arc<AtomicU64>,
    /// Adds to the two fields above. Connections hold clones.
    traffic: Arc<TrafficCounters>,
    heartbeats: Option<Heartbeats>,
}

/// The heartbeats that were sent to one member.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Heartbeats {
    pub is_last_answered: bool,
    pub unanswered: u64,
    pub answered: u64,
    /// How many were answered within each of the [`ROUND_TRIP_BUCKETS`].
    pub answered_within: [u64; ROUND_TRIP_BUCKETS.len()],
    pub round_trip_sum: Duration,
}

/// The current values for one member.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerStatistics {
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// `None` unless this process has led while the member existed.
    pub heartbeats: Option<Heartbeats>,
}

impl Peer {
    fn new() -> Peer {
        let (received_bytes, sent_bytes) = <(Arc<AtomicU64>, Arc<AtomicU64>)>::default();
        Peer {
            traffic: Arc::new(TrafficCounters {
                received: Counter::from_arc(received_bytes.clone()),
                sent: Counter::from_arc(sent_bytes.clone()),
            }),
            received_bytes,
            sent_bytes,
            heartbeats: None,
        }
    }
}

impl Heartbeats {
    fn record(&mut self, round_trip: Option<Duration>) {
        self.is_last_answered = round_trip.is_some();
        let Some(round_trip) = round_trip else {
            self.unanswered += 1;
            return;
        };

        self.answered += 1;
        self.round_trip_sum += round_trip;
        for (count, bound) in self.answered_within.iter_mut().zip(ROUND_TRIP_BUCKETS) {
            *count += u64::from(round_trip.as_secs_f64() <= bound);
        }
    }
}

/// `None` if there are too many members.
fn with_peer<T>(id: u64, work: impl FnOnce(&mut Peer) -> T) -> Option<T> {
    let mut peers = PEERS.lock();
    let has_room = peers.len() < PEERS_MAX || peers.contains_key(&id);
    has_room.then(|| work(peers.entry(id).or_insert_with(Peer::new)))
}

/// The counters for another member; `None` if there are too many.
pub(crate) fn traffic_counters(id: u64) -> Option<Arc<TrafficCounters>> {
    with_peer(id, |peer| peer.traffic.clone())
}

/// Records a heartbeat to another member: its round trip, if it was answered.
pub(crate) fn record_heartbeat(to: u64, round_trip: Option<Duration>) {
    with_peer(to, |peer| {
        peer.heartbeats.get_or_insert_default().record(round_trip);
    });
    if round_trip.is_none() {
        catalog::SERVER_HEARTBEAT_SEND_FAILURES
            .handle()
            .increment(1);
    }
}

/// Forgets the nodes that are not members, unless a connection still counts for them, which may
/// belong to another cluster in this process.
pub(crate) fn forget_former_members(is_member: impl Fn(u64) -> bool) {
    PEERS
        .lock()
        .retain(|id, peer| is_member(*id) || Arc::strong_count(&peer.traffic) > 1);
}

/// `None` if nothing was exchanged with the member.
pub(crate) fn statistics(id: u64) -> Option<PeerStatistics> {
    PEERS.lock().get(&id).map(|peer| PeerStatistics {
        received_bytes: peer.received_bytes.load(Ordering::Relaxed),
        sent_bytes: peer.sent_bytes.load(Ordering::Relaxed),
        heartbeats: peer.heartbeats,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_trip_counts_in_every_bucket_that_holds_it() {
        let mut heartbeats = Heartbeats::default();
        heartbeats.record(Some(Duration::from_micros(300)));
        heartbeats.record(Some(Duration::from_secs(9)));
        heartbeats.record(None);

        assert_eq!(heartbeats.answered_within[..4], [0, 0, 1, 1]);
        assert_eq!(heartbeats.answered_within.last(), Some(&1));
        assert_eq!((heartbeats.answered, heartbeats.unanswered), (2, 1));
        assert!(!heartbeats.is_last_answered);
    }

    #[test]
    fn a_former_member_is_forgotten_once_no_connection_counts_for_it() {
        let id = 0xdead_0001;
        let traffic = traffic_counters(id).unwrap();
        traffic.sent.increment(7);

        forget_former_members(|other| other != id);
        assert_eq!(statistics(id).unwrap().sent_bytes, 7);

        drop(traffic);
        forget_former_members(|other| other != id);
        assert!(statistics(id).is_none());
    }
}
