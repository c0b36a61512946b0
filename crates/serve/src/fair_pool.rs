//! A fair pool for a resource that clients share, such as memory or connections. A [`Room`] is the
//! pool, and a [`Place`] is a client's reservation in it. When the pool is full, stalled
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

/// When the pool is full, 1/N of it is freed at once, so that not every new reservation has to
/// search for stalled ones.
const CLEARED_PART: usize = 16;

/// `still_since` of a reservation without any progress yet. It is evicted before its client's
/// others.
const NEVER: u64 = 0;
/// `still_since` of a reservation that is in constant use, and is never evicted.
const MOVING: u64 = u64::MAX;

/// A fair pool of connections or bytes, with a fixed capacity. Clones share the pool.
#[derive(Clone, Debug)]
pub struct Room(Arc<FairPoolInner>);

#[derive(Debug)]
struct FairPoolInner {
    size: usize,
    stall_timeout: Duration,
    opened: Instant,
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    total: usize,
    seats: HashMap<u64, (usize, Arc<Seat>)>,
    next_number: u64,
}

/// The part of a reservation that is shared with its pool.
#[derive(Debug)]
pub(crate) struct Seat {
    client: IpAddr,
    /// Time of the last progress, by the clock of the pool.
    still_since: AtomicU64,
    is_lost: AtomicBool,
    loser: AtomicWaker,
}

/// A client's reservation in a [`Room`]. Dropping it frees the space.
#[derive(Debug)]
pub struct Place {
    room: Room,
    number: u64,
    pub(crate) seat: Arc<Seat>,
}

impl Room {
    /// Creates an empty pool of this size. Reservations without progress for `stall_timeout` can be
    /// evicted.
    #[must_use]
    pub fn new(size: usize, stall_timeout: Duration) -> Room {
        Room(Arc::new(FairPoolInner {
            size,
            stall_timeout,
            opened: Instant::now(),
            taken: Mutex::default(),
        }))
    }

    /// Reserves space of this size for a client; `None` if the pool is full and nothing can be
    /// evicted.
    #[must_use]
    pub fn place(&self, client: IpAddr, size: usize) -> Option<Place> {
        let mut taken = self.0.taken.lock();
        let number = taken.next_number;
        taken.next_number += 1;
        let seat = Arc::new(Seat {
            client,
            still_since: AtomicU64::new(self.now()),
            is_lost: AtomicBool::new(false),
            loser: AtomicWaker::new(),
        });
        taken.seats.insert(number, (0, seat.clone()));
        drop(taken);
        let place = Place {
            room: self.clone(),
            number,
            seat,
        };
        place.grow(size).then_some(place)
    }

    /// How much space is taken.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.0.taken.lock().total
    }

    /// Milliseconds since the pool was created, counted from 1.
    fn now(&self) -> u64 {
        u64::try_from(self.0.opened.elapsed().as_millis()).map_or(MOVING - 1, |ms| ms + 1)
    }
}

impl Place {
    /// Enlarges the reservation. False if there is not enough space, or if it has been evicted.
    #[must_use]
    pub fn grow(&self, more: usize) -> bool {
        self.moved();
        let FairPoolInner {
            size,
            stall_timeout,
            ..
        } = *self.room.0;
        let mut taken = self.room.0.taken.lock();
        let Some((own, _)) = taken.seats.get(&self.number) else {
            return false;
        };
        // A reservation larger than half of the pool counts as half. So it is accepted, and leaves
        // space for others.
        let more = (own + more).min(size.div_ceil(2)).saturating_sub(*own);
        if taken.total + more > size {
            let timeout_ms = u64::try_from(stall_timeout.as_millis()).unwrap_or(MOVING);
            let before = self.room.now().checked_sub(timeout_ms);
            taken.clear(size - size / CLEARED_PART, more, self.number, before);
        }
        if taken.total + more > size {
            return false;
        }
        taken.total += more;
        if let Some((own, _)) = taken.seats.get_mut(&self.number) {
            *own += more;
        }
        true
    }

    /// Corrects an estimated reservation. Space that is already in use cannot be refused, so the
    /// pool can exceed its capacity afterwards.
    pub fn resize(&self, size: usize) {
        let size = size.min(self.room.0.size.div_ceil(2));
        let mut taken = self.room.0.taken.lock();
        if let Some((own, _)) = taken.seats.get_mut(&self.number) {
            let before = std::mem::replace(own, size);
            taken.total = taken.total - before + size;
        }
    }

    /// Records progress.
    pub fn moved(&self) {
        self.seat.still_since.store(self.room.now(), SeqCst);
    }

    /// Marks the reservation as in constant use until [`Place::moved`] is called.
    pub fn moves(&self) {
        self.seat.still_since.store(MOVING, SeqCst);
    }

    /// Marks the reservation as having made no progress yet, so that it is evicted before its
    /// client's others.
    pub fn never_moved(&self) {
        self.seat.still_since.store(NEVER, Relaxed);
    }

    /// Ready once the reservation is evicted. If several tasks poll, only the last one is woken.
    pub fn poll_lost(&self, context: &mut Context<'_>) -> Poll<()> {
        self.seat.poll_lost(context)
    }
}

impl Seat {
    pub(crate) fn poll_lost(&self, context: &mut Context<'_>) -> Poll<()> {
        // Register first, so that an eviction after the check wakes the task.
        self.loser.register(context.waker());
        if self.is_lost.load(Relaxed) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.room.0.taken.lock();
        taken.remove(self.number);
    }
}

impl Taken {
    fn remove(&mut self, number: u64) -> Option<Arc<Seat>> {
        let (size, seat) = self.seats.remove(&number)?;
        self.total -= size;
        Some(seat)
    }

    /// Evicts reservations without progress since `before`, until `more` fits below `goal`.
    fn clear(&mut self, goal: usize, more: usize, newcomer: u64, before: Option<u64>) {
        let mut of_client: HashMap<IpAddr, usize> = HashMap::new();
        for (size, seat) in self.seats.values() {
            *of_client.entry(seat.client).or_default() += size;
        }
        let mut still: Vec<_> = self
            .seats
            .iter()
            .map(|(number, (_, seat))| (seat, seat.still_since.load(Relaxed), *number))
            .filter(|(_, since, number)| Some(*since) <= before && *number != newcomer)
            .map(|(seat, since, number)| (Reverse(of_client[&seat.client]), since, number))
            .collect();
        still.sort_unstable();
        for (_, _, number) in still {
            if self.total + more <= goal {
                return;
            }
            if let Some(seat) = self.remove(number) {
                seat.is_lost.store(true, Relaxed);
                seat.loser.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrected_place_frees_space_or_overfills_the_room() {
        let room = Room::new(100, Duration::from_secs(3600));
        let place = |size| room.place(IpAddr::from([127, 0, 0, 1]), size);
        let first = place(50).unwrap();
        let second = place(50).unwrap();
        first.resize(10);
        let third = place(40).unwrap();
        first.resize(1000);
        assert_eq!(room.taken(), 140, "no place counts as more than half");
        drop(third);
        assert!(place(1).is_none());
        drop((first, second));
        assert_eq!(room.taken(), 0);
    }
}
