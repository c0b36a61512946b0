//! A fair pool for a resource that clients share, such as memory or connections. A [`FairPool`] is
//! the pool, and an [`Allocation`] is a client's reservation in it. When the pool is full, stalled
//! reservations are evicted for new ones.
//!
//! A reservation is evicted only if the pool is full, it has made no progress for the stall
//! timeout, and no client that holds more has a stalled reservation. So a client that hoards space
//! loses its own reservations, while a slow client is safe as long as no other client hoards.

use std::{
    cmp::Reverse,
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use futures::task::AtomicWaker;
use parking_lot::Mutex;

use crate::observer::{RejectionCallback, RejectionObserver};

/// When the pool is full, 1/N of it is freed at once, so that not every new reservation has to
/// search for stalled ones.
const EVICTION_DIVISOR: usize = 16;

/// `last_progress_ms` of a reservation without any progress yet. It is evicted before its client's
/// others.
const NO_PROGRESS: u64 = 0;
/// `last_progress_ms` of a reservation that is in constant use, and is never evicted.
const ALWAYS_ACTIVE: u64 = u64::MAX;

/// A fair pool of connections or bytes, with a fixed capacity. Clones share the pool.
#[derive(Clone, Debug)]
pub struct FairPool(Arc<FairPoolInner>);

#[derive(Debug)]
struct FairPoolInner {
    capacity: usize,
    stall_timeout: Duration,
    created_at: Instant,
    reservations: Mutex<ReservationTable>,
    observer: RejectionObserver,
}

#[derive(Debug, Default)]
struct ReservationTable {
    total_size: usize,
    /// The size and the state of each reservation, by its ID.
    entries: HashMap<u64, (usize, Arc<ReservationState>)>,
    next_id: u64,
}

/// The part of a reservation that is shared with its pool.
#[derive(Debug)]
pub(crate) struct ReservationState {
    client: IpAddr,
    /// Time of the last progress, by the clock of the pool.
    last_progress_ms: AtomicU64,
    is_evicted: AtomicBool,
    eviction_waker: AtomicWaker,
}

/// A client's reservation in a [`FairPool`]. Dropping it frees the space.
#[derive(Debug)]
pub struct Allocation {
    pool: FairPool,
    id: u64,
    pub(crate) state: Arc<ReservationState>,
}

impl FairPool {
    /// Sets the callback for reservations that find no space in a pool.
    pub fn on_rejected_reservation(&self, callback: RejectionCallback) {
        self.0.observer.set(callback);
    }
}

impl FairPool {
    /// Creates an empty pool of this size. Reservations without progress for `stall_timeout` can be
    /// evicted.
    #[must_use]
    pub fn new(capacity: usize, stall_timeout: Duration) -> FairPool {
        FairPool(Arc::new(FairPoolInner {
            capacity,
            stall_timeout,
            created_at: Instant::now(),
            reservations: Mutex::default(),
            observer: RejectionObserver::default(),
        }))
    }

    /// Reserves space of this size for a client; `None` if the pool is full and nothing can be
    /// evicted.
    #[must_use]
    pub fn place(&self, client: IpAddr, size: usize) -> Option<Allocation> {
        let mut reservations = self.0.reservations.lock();
        let id = reservations.next_id;
        reservations.next_id += 1;
        let state = Arc::new(ReservationState {
            client,
            last_progress_ms: AtomicU64::new(self.now_ms()),
            is_evicted: AtomicBool::new(false),
            eviction_waker: AtomicWaker::new(),
        });
        reservations.entries.insert(id, (0, state.clone()));
        drop(reservations);

        let reservation = Allocation {
            pool: self.clone(),
            id,
            state,
        };
        reservation.grow(size).then_some(reservation)
    }

    /// The total size of all reservations.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.0.reservations.lock().total_size
    }

    /// Evicts stalled reservations of clients that hold at least `client_size_min`, to bring the
    /// reserved space below `limit`. Returns whether it is below.
    pub(crate) fn shrink_below(&self, limit: usize, client_size_min: usize) -> bool {
        let mut reservations = self.0.reservations.lock();
        if reservations.total_size >= limit {
            let additional = 1;
            reservations.evict_stalled(
                limit - limit / EVICTION_DIVISOR,
                additional,
                |_, client_size| client_size < client_size_min,
                self.stall_cutoff_ms(),
            );
        }
        reservations.total_size < limit
    }

    /// Reservations without progress since this time are stalled. `None` if the pool is younger
    /// than the stall timeout, so that none can be.
    fn stall_cutoff_ms(&self) -> Option<u64> {
        let timeout_ms = u64::try_from(self.0.stall_timeout.as_millis()).unwrap_or(ALWAYS_ACTIVE);
        self.now_ms().checked_sub(timeout_ms)
    }

    /// Milliseconds since the pool was created, counted from 1. The result is never `NO_PROGRESS`
    /// or `ALWAYS_ACTIVE`.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.0.created_at.elapsed().as_millis())
            .map_or(ALWAYS_ACTIVE - 1, |ms| ms + 1)
    }
}

impl Allocation {
    /// Enlarges the reservation. False if there is not enough space, or if it has been evicted.
    #[must_use]
    pub fn grow(&self, additional: usize) -> bool {
        self.record_progress();
        let capacity = self.pool.0.capacity;
        let mut reservations = self.pool.0.reservations.lock();
        let Some((reserved, _)) = reservations.entries.get(&self.id) else {
            return false;
        };

        // A reservation larger than half of the pool counts as half. So it is accepted, and leaves
        // space for others.
        let additional = (reserved + additional)
            .min(capacity.div_ceil(2))
            .saturating_sub(*reserved);
        if reservations.total_size + additional > capacity {
            reservations.evict_stalled(
                capacity - capacity / EVICTION_DIVISOR,
                additional,
                |id, _| id == self.id,
                self.pool.stall_cutoff_ms(),
            );
        }
        if reservations.total_size + additional > capacity {
            drop(reservations);
            self.pool.0.observer.notify(self.state.client);
            return false;
        }

        reservations.total_size += additional;
        if let Some((reserved, _)) = reservations.entries.get_mut(&self.id) {
            *reserved += additional;
        }
        true
    }

    /// Corrects an estimated reservation. Space that is already in use cannot be refused, so the
    /// pool can exceed its capacity afterwards.
    pub fn resize(&self, size: usize) {
        let size = size.min(self.pool.0.capacity.div_ceil(2));
        let mut reservations = self.pool.0.reservations.lock();
        if let Some((reserved, _)) = reservations.entries.get_mut(&self.id) {
            let previous_size = std::mem::replace(reserved, size);
            reservations.total_size = reservations.total_size - previous_size + size;
        }
    }

    /// Records progress, which restarts the stall timeout.
    pub fn record_progress(&self) {
        self.state
            .last_progress_ms
            .store(self.pool.now_ms(), SeqCst);
    }

    /// Marks the reservation as in constant use until [`Allocation::record_progress`] is called.
    pub fn mark_always_active(&self) {
        self.state.last_progress_ms.store(ALWAYS_ACTIVE, SeqCst);
    }

    /// Marks the reservation as having made no progress yet, so that it is evicted before its
    /// client's others.
    pub fn mark_unused(&self) {
        self.state.last_progress_ms.store(NO_PROGRESS, Relaxed);
    }

    /// Ready once the reservation is evicted. If several tasks poll, only the last one is woken.
    pub fn poll_lost(&self, context: &mut Context<'_>) -> Poll<()> {
        self.state.poll_evicted(context)
    }
}

impl ReservationState {
    pub(crate) fn poll_evicted(&self, context: &mut Context<'_>) -> Poll<()> {
        // Register first, so that an eviction after the check wakes the task.
        self.eviction_waker.register(context.waker());
        if self.is_evicted.load(Relaxed) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        let mut reservations = self.pool.0.reservations.lock();
        reservations.remove(self.id);
    }
}

impl ReservationTable {
    fn remove(&mut self, id: u64) -> Option<Arc<ReservationState>> {
        let (size, state) = self.entries.remove(&id)?;
        self.total_size -= size;
        Some(state)
    }

    /// Evicts reservations without progress since `stall_cutoff_ms`, until `additional` fits below
    /// `target_size`. Without a cutoff, nothing is evicted. `is_exempt` gets the ID of a
    /// reservation and the total size of its client.
    fn evict_stalled(
        &mut self,
        target_size: usize,
        additional: usize,
        is_exempt: impl Fn(u64, usize) -> bool,
        stall_cutoff_ms: Option<u64>,
    ) {
        let mut size_by_client: HashMap<IpAddr, usize> = HashMap::new();
        for (size, state) in self.entries.values() {
            *size_by_client.entry(state.client).or_default() += size;
        }

        // Order by the client's total size, largest first, and then by the time of the last
        // progress.
        let mut stalled: Vec<_> = self
            .entries
            .iter()
            .map(|(id, (_, state))| (state, state.last_progress_ms.load(Relaxed), *id))
            .filter(|(state, progress_ms, id)| {
                stall_cutoff_ms.is_some_and(|cutoff| *progress_ms <= cutoff)
                    && !is_exempt(*id, size_by_client[&state.client])
            })
            .map(|(state, progress_ms, id)| {
                (Reverse(size_by_client[&state.client]), progress_ms, id)
            })
            .collect();
        stalled.sort_unstable();

        for (_, _, id) in stalled {
            if self.total_size + additional <= target_size {
                return;
            }
            if let Some(state) = self.remove(id) {
                state.is_evicted.store(true, Relaxed);
                state.eviction_waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resize_frees_space_or_exceeds_the_capacity() {
        let pool = FairPool::new(100, Duration::from_secs(3600));
        let reserve = |size| pool.place(IpAddr::from([127, 0, 0, 1]), size);
        let first = reserve(50).unwrap();
        let second = reserve(50).unwrap();

        first.resize(10);
        let third = reserve(40).unwrap();
        first.resize(1000);
        assert_eq!(pool.taken(), 140, "no place counts as more than half");

        drop(third);
        assert!(reserve(1).is_none());
        drop((first, second));
        assert_eq!(pool.taken(), 0);
    }
}
