//! Keeps one client's writes from filling the leader's queues.
//!
//! While its queues are full, the leader rejects all writes, no matter which client has filled
//! them. So each node uses only part of their capacity, and further writes wait in a
//! [`FairQueue`]. A write takes slots in proportion to its size, which limits both the number of
//! writes and their bytes.
//!
//! A peer is the host at the other end of a connection: a client, or a proxy for several.

use std::collections::HashMap;

use kv_core::{Command, CompareTarget, Op, Txn};
use parking_lot::Mutex;
use tokio::{
    sync::SemaphorePermit,
    time::{Instant, timeout_at},
};

use super::fair_queue::FairQueue;
use crate::security::auth::Source;

/// Slots for proposed writes. Those of five nodes fit into the leader's limits for pending
/// proposals and for bytes that wait for the log.
const WRITE_SLOTS: u32 = 1536;
/// A write takes one slot, and another for each multiple of this size.
const WRITE_SLOT_BYTES: usize = 8 << 10;
/// Maximum size of the writes that wait for slots.
const WRITE_BACKLOG_BYTES_MAX: usize = 256 << 20;

/// The writes of a node's clients.
pub(super) struct WriteQueue {
    slots: FairQueue,
    backlog: Mutex<Backlog>,
}

/// The sizes of the writes that wait.
#[derive(Default)]
struct Backlog {
    total_bytes: usize,
    /// A write from a client behind a proxy counts for both the client and the proxy.
    bytes_by_sender: HashMap<Source, usize>,
}

/// Counts a write in the backlog until it is dropped.
struct BacklogGuard<'a> {
    backlog: &'a Mutex<Backlog>,
    source: Source,
    bytes: usize,
}

impl WriteQueue {
    pub(super) fn new() -> WriteQueue {
        WriteQueue {
            slots: FairQueue::new(WRITE_SLOTS),
            backlog: Mutex::default(),
        }
    }

    /// Takes the slots for a command if they are free.
    pub(super) fn try_admit(&self, command: &Command) -> Option<SemaphorePermit<'_>> {
        self.slots.try_acquire(slot_count(command))
    }

    /// Waits for the slots for a command. `None` at the deadline, or if too many writes of its
    /// client wait already.
    pub(super) async fn admit(
        &self,
        source: Source,
        command: &Command,
        deadline: Instant,
    ) -> Option<SemaphorePermit<'_>> {
        let slots = slot_count(command);
        let _waiting = self.join_backlog(source, slots as usize * WRITE_SLOT_BYTES)?;
        timeout_at(deadline, self.slots.acquire(source, slots))
            .await
            .ok()
    }

    /// Adds a write to the backlog; `None` if there is no room for it.
    fn join_backlog(&self, source: Source, bytes: usize) -> Option<BacklogGuard<'_>> {
        let mut backlog = self.backlog.lock();
        // The sender's own waiting bytes are added to the total once more for its peer, and again
        // for a client behind a proxy. A peer can therefore fill only half of the free space, and
        // such a client a third, so it is rejected before the proxy's other clients.
        let fairness_penalty_bytes: usize = peer_and_client(source)
            .filter_map(|sender| backlog.bytes_by_sender.get(&sender))
            .sum();
        if backlog.total_bytes + fairness_penalty_bytes + bytes > WRITE_BACKLOG_BYTES_MAX {
            return None;
        }

        backlog.total_bytes += bytes;
        for sender in peer_and_client(source) {
            *backlog.bytes_by_sender.entry(sender).or_default() += bytes;
        }
        Some(BacklogGuard {
            backlog: &self.backlog,
            source,
            bytes,
        })
    }
}

impl Drop for BacklogGuard<'_> {
    fn drop(&mut self) {
        let mut backlog = self.backlog.lock();
        backlog.total_bytes -= self.bytes;

        for sender in peer_and_client(self.source) {
            let sender_bytes = backlog.bytes_by_sender.entry(sender).or_default();
            *sender_bytes -= self.bytes;
            if *sender_bytes == 0 {
                backlog.bytes_by_sender.remove(&sender);
            }
        }
    }
}

/// The peer of a request, and the client behind it if there is one.
fn peer_and_client(source: Source) -> impl Iterator<Item = Source> {
    // All addresses in an IPv6 /64 network count as one host.
    let client = source.normalized();
    let peer = Source {
        client: None,
        ..client
    };
    std::iter::once(peer).chain((client != peer).then_some(client))
}

fn slot_count(command: &Command) -> u32 {
    let without_caller = command.bare();
    let bytes = match without_caller {
        Command::Put(put) => put.key.len() + put.value.len(),
        Command::DeleteRange(range) => range.key.len() + range.range_end.len(),
        Command::Txn(txn) => txn_bytes(txn),
        _ => 0,
    };
    u32::try_from(bytes / WRITE_SLOT_BYTES + 1).unwrap_or(u32::MAX)
}

fn txn_bytes(txn: &Txn) -> usize {
    let mut bytes = 0;
    for compare in &txn.compare {
        bytes += compare.key.len() + compare.range_end.len();
        if let CompareTarget::Value(value) = &compare.target {
            bytes += value.len();
        }
    }

    for op in txn.success.iter().chain(&txn.failure) {
        bytes += match op {
            Op::Put(put) => put.key.len() + put.value.len(),
            Op::Range(range) => range.key.len() + range.range_end.len(),
            Op::DeleteRange(range) => range.key.len() + range.range_end.len(),
            Op::Txn(nested) => txn_bytes(nested),
        };
    }
    bytes
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_core::Put;

    use super::*;
    use crate::api::request::fair_queue::tests::source;

    const MIB: usize = 1 << 20;

    /// Floods the backlog with writes of 1 MiB, whose sources `flood_source` derives from their
    /// numbers. Returns how many are accepted, and asserts that `other` still finds room.
    fn accepted_mib(other: Source, flood_source: fn(u8) -> Source) -> usize {
        let queue = WriteQueue::new();
        let waiting: Vec<_> = (0..=u8::MAX)
            .filter_map(|number| queue.join_backlog(flood_source(number), MIB))
            .collect();
        assert!(queue.join_backlog(other, MIB).is_some());
        waiting.len()
    }

    #[test]
    fn flood_leaves_part_of_the_backlog_to_others() {
        // Of the 256 MiB, a peer gets half, and a client behind a proxy a third.
        assert_eq!(accepted_mib(source(2, None), |_| source(1, None)), 128);
        assert_eq!(
            accepted_mib(source(2, None), |forged| source(1, Some(forged))),
            128
        );
        assert_eq!(accepted_mib(source(1, Some(2)), |_| source(1, Some(1))), 86);
    }

    #[tokio::test(start_paused = true)]
    async fn large_write_waits_until_its_deadline_and_leaves_nothing_behind() {
        let queue = WriteQueue::new();
        let put = Command::Put(Put {
            // Takes more than half of the slots, so that two of these do not fit.
            value: vec![0; 7 * MIB].into(),
            ..Put::default()
        });
        let first = queue.try_admit(&put).unwrap();

        let deadline = Instant::now() + Duration::from_secs(1);
        assert!(
            queue
                .admit(source(1, Some(1)), &put, deadline)
                .await
                .is_none()
        );
        assert_eq!(queue.backlog.lock().total_bytes, 0);
        assert!(queue.backlog.lock().bytes_by_sender.is_empty());

        drop(first);
        assert!(queue.try_admit(&put).is_some());
    }
}
