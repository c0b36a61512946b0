//! Lets a request wait until there is memory for its response, before any value is read.
//!
//! Dropping a finished response instead would waste the read, and etcd's clients would repeat it at
//! once. The index knows the size of every value, so the size of a read is known once it is
//! planned.
//!
//! Small responses never wait. The others are in one of two lanes with separate memory, so that
//! single values and short pages do not wait behind whole lists. Within a lane, clients take turns,
//! and so do the connections of a client. The request at the front takes memory away from responses
//! that are stalled.
//!
//! A request holds no other resource while it waits.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use http::{Extensions, HeaderMap};
use kv_proto::internals::hold::time_left;
use kv_serve::{Place, Room};
use metrics::Gauge;
use tokio::{
    sync::{Notify, Semaphore},
    time::timeout,
};

use super::{Queues, Turns, wait};
use crate::{
    api::{errors::ApiError, server::memory::Reservation},
    security::auth::{ConnectionInfo, Source},
};

/// Reads up to this size are in the first lane. It is more than the largest value with the default
/// limit for requests.
const MEDIUM_BYTES: usize = 2 << 20;
/// The lane for medium reads gets the total memory divided by this number.
const MEDIUM_PART: usize = 4;
/// How long a request waits at most: Kubernetes' timeout for a list.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// A response that has not moved for this long can be aborted. A client may have to wait for this
/// twice, at its own turn and at that of a client that does not read, and etcdctl gives up after
/// 5 s.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the request at the front of the queue checks for stalled responses.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How a response is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum Encoding {
    Binary,
    Json,
}

impl Encoding {
    /// How many times the keys and values are in memory while the response is built.
    fn copies(self) -> usize {
        match self {
            // One copy as read from the store, and one encoded.
            Encoding::Binary => 2,
            // The gateway decodes them again, and base64 is larger.
            Encoding::Json => 4,
        }
    }
}

/// The memory that a request needs for its response, and what it has reserved.
pub(in crate::api) struct Claim {
    source: Source,
    connection: Option<SocketAddr>,
    wait_max: Duration,
    encoding: Encoding,
    /// The size of the read, when it was last planned.
    bytes: usize,
    /// How many bytes of the read are in memory at a time.
    held_max: usize,
    reservation: Option<Reservation>,
}

impl Claim {
    /// The claim of a request with these headers and extensions.
    pub(in crate::api) fn new(
        source: Source,
        headers: &HeaderMap,
        extensions: &Extensions,
        encoding: Encoding,
    ) -> Claim {
        Claim {
            source,
            connection: extensions
                .get::<ConnectionInfo>()
                .map(|connection| connection.from),
            wait_max: time_left(headers).map_or(WAIT_MAX, |given| given.min(WAIT_MAX)),
            encoding,
            held_max: usize::MAX,
            ..Claim::exempt()
        }
    }

    /// For a read whose result is not sent to a client. It never waits.
    pub(in crate::api) fn exempt() -> Claim {
        Claim {
            source: Source::default(),
            connection: None,
            wait_max: Duration::ZERO,
            encoding: Encoding::Binary,
            bytes: 0,
            held_max: 0,
            reservation: None,
        }
    }

    pub(in crate::api) fn encoding(&self) -> Encoding {
        self.encoding
    }

    /// Declares that no more than this much of the read is in memory at a time.
    pub(in crate::api) fn hold_at_most(&mut self, bytes: usize) {
        self.held_max = bytes;
    }

    /// Adds the reserved memory to the extensions of the response.
    pub(in crate::api) fn pass_on(self, extensions: &mut Extensions) {
        if let Some(reservation) = self.reservation {
            extensions.insert(Arc::new(reservation));
        }
    }

    fn held_bytes(&self) -> usize {
        self.bytes.min(self.held_max)
    }

    fn cost(&self) -> usize {
        self.held_bytes().saturating_mul(self.encoding.copies())
    }
}

/// The memory for responses with keys, and the requests that wait for it.
pub(in crate::api) struct Admission {
    medium: Lane,
    large: Lane,
}

impl Admission {
    /// Creates admission control with a budget of `bytes`. The gauge counts waiting requests.
    pub(in crate::api) fn new(bytes: usize, waiting: Gauge) -> Admission {
        let medium = bytes / MEDIUM_PART;
        Admission {
            medium: Lane::new(medium, waiting.clone()),
            large: Lane::new(bytes - medium, waiting),
        }
    }

    fn lane(&self, claim: &Claim) -> &Lane {
        if claim.bytes <= MEDIUM_BYTES {
            &self.medium
        } else {
            &self.large
        }
    }

    /// Reserves memory for a read of this size. Always succeeds after [`Admission::wait`], even if
    /// the read has grown since.
    ///
    /// # Errors
    /// [`ApiError::NoMemory`] if the request has to wait.
    pub(in crate::api) fn admit(&self, claim: &mut Claim, bytes: usize) -> Result<(), ApiError> {
        claim.bytes = bytes;
        if let Some(reservation) = &claim.reservation {
            reservation.resize(claim.cost());
        } else if Reservation::is_needed(claim.held_bytes()) {
            claim.reservation = Some(
                self.lane(claim)
                    .try_reserve(claim)
                    .ok_or(ApiError::NoMemory)?,
            );
        }
        Ok(())
    }

    /// Waits for the memory that [`Admission::admit`] has refused.
    ///
    /// # Errors
    /// [`ApiError::NoMemory`] at the deadline of the call, or after [`WAIT_MAX`].
    pub(in crate::api) async fn wait(&self, claim: &mut Claim) -> Result<(), ApiError> {
        let reserved = timeout(claim.wait_max, self.lane(claim).reserve(claim)).await;
        claim.reservation = Some(reserved.map_err(|_| ApiError::NoMemory)?);
        Ok(())
    }
}

/// Memory, and the queue for it.
struct Lane {
    bytes: usize,
    pool: Room,
    freed: Arc<Notify>,
    /// The pool counts a response as half of its size at most, so that a slow client leaves memory
    /// for others. Responses that are larger than that are built one at a time.
    oversized: Arc<Semaphore>,
    /// Connections from a balancer carry many clients.
    by_connection: Queues<(Option<SocketAddr>, Source)>,
    front: Turns,
    waiting: AtomicUsize,
    gauge: Gauge,
}

impl Lane {
    fn new(bytes: usize, gauge: Gauge) -> Lane {
        Lane {
            bytes,
            pool: Room::new(bytes, STALL_TIMEOUT),
            freed: Arc::default(),
            oversized: Arc::new(Semaphore::new(1)),
            by_connection: Queues::default(),
            front: Turns::at_a_time(1),
            waiting: AtomicUsize::new(0),
            gauge,
        }
    }

    fn is_oversized(&self, claim: &Claim) -> bool {
        claim.cost() > self.bytes / 2
    }

    fn place(&self, claim: &Claim) -> Option<Place> {
        let peer = claim.source.host().peer;
        self.pool.place(
            peer.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            claim.cost(),
        )
    }

    /// Reserves memory without waiting, unless other requests are queued or the claim is oversized.
    fn try_reserve(&self, claim: &Claim) -> Option<Reservation> {
        if self.waiting.load(Relaxed) > 0 || self.is_oversized(claim) {
            return None;
        }
        Some(Reservation::new(
            self.place(claim)?,
            None,
            self.freed.clone(),
        ))
    }

    async fn reserve(&self, claim: &Claim) -> Reservation {
        let _waiting = Waiting::new(self);
        let _of_connection = wait(self.by_connection.of((claim.connection, claim.source))).await;
        let _front = self.front.take(claim.source).await;
        let exclusive = if self.is_oversized(claim) {
            Some(wait(self.oversized.clone()).await)
        } else {
            None
        };
        loop {
            if let Some(place) = self.place(claim) {
                return Reservation::new(place, exclusive, self.freed.clone());
            }
            // Poll, because no event signals that a response has stalled.
            let _ = timeout(STALL_CHECK_INTERVAL, self.freed.notified()).await;
        }
    }
}

/// Counts a request as waiting until it is dropped.
struct Waiting<'a>(&'a Lane);

impl Waiting<'_> {
    fn new(lane: &Lane) -> Waiting<'_> {
        lane.waiting.fetch_add(1, Relaxed);
        lane.gauge.increment(1);
        Waiting(lane)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Relaxed);
        self.0.gauge.decrement(1);
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::BoxFuture};
    use http::HeaderValue;
    use tokio::time::Instant;

    use super::*;

    const MB: usize = 1 << 20;
    /// Two of these fill the second lane.
    const LIST: usize = 12 * MB;

    fn admission() -> Admission {
        Admission::new(64 * MB, Gauge::noop())
    }

    fn claim(host: u8, port: u16) -> Claim {
        let address = IpAddr::from([10, 0, 0, host]);
        let source = Source {
            peer: Some(address),
            client: None,
        };
        Claim {
            connection: Some((address, port).into()),
            ..Claim::new(
                source,
                &HeaderMap::new(),
                &Extensions::new(),
                Encoding::Binary,
            )
        }
    }

    fn admitted(admission: &Admission, bytes: usize) -> Claim {
        let mut claim = claim(1, 1);
        admission.admit(&mut claim, bytes).unwrap();
        claim
    }

    /// A request that was refused, and has begun to wait.
    fn waiting(
        admission: &Admission,
        mut claim: Claim,
        bytes: usize,
    ) -> BoxFuture<'_, Result<Claim, ApiError>> {
        assert_eq!(admission.admit(&mut claim, bytes), Err(ApiError::NoMemory));
        let mut waiting = async move { admission.wait(&mut claim).await.map(|()| claim) }.boxed();
        assert!((&mut waiting).now_or_never().is_none());
        waiting
    }

    #[tokio::test(start_paused = true)]
    async fn smaller_reads_do_not_wait_behind_lists() {
        let admission = admission();
        let _lists = [admitted(&admission, LIST), admitted(&admission, LIST)];
        let _next = waiting(&admission, claim(1, 1), LIST);
        let _values: Vec<Claim> = (0..8).map(|_| admitted(&admission, MB)).collect();
        let _next = waiting(&admission, claim(1, 1), MB);
        assert!(admitted(&admission, 32 << 10).reservation.is_none());
        assert_eq!(admission.admit(&mut Claim::exempt(), LIST), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_overtakes_a_request_that_waits() {
        let admission = admission();
        let first = admitted(&admission, LIST);
        let _second = admitted(&admission, LIST / 2);
        let large = waiting(&admission, claim(1, 1), LIST);
        // This one would fit.
        let smaller = waiting(&admission, claim(2, 1), LIST / 2);
        drop(first);
        let mut large = large.now_or_never().unwrap().unwrap();
        let _smaller = smaller.now_or_never().unwrap().unwrap();
        assert_eq!(
            admission.admit(&mut large, 2 * LIST),
            Ok(()),
            "it may have grown"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_with_many_requests_delays_others_by_one() {
        for other in [claim(1, 2), claim(2, 1)] {
            let admission = admission();
            let held = [admitted(&admission, LIST), admitted(&admission, LIST)];
            let mut greedy: Vec<_> = (0..20)
                .map(|_| waiting(&admission, claim(1, 1), LIST))
                .collect();
            let other = waiting(&admission, other, LIST);
            drop(held);
            let served: Vec<_> = greedy
                .iter_mut()
                .filter_map(FutureExt::now_or_never)
                .collect();
            assert_eq!(served.len(), 1);
            assert!(other.now_or_never().is_some_and(|other| other.is_ok()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reads_beyond_the_limit_are_built_one_at_a_time() {
        let admission = admission();
        let mut first = claim(1, 1);
        assert!(admission.admit(&mut first, 1000 * MB).is_err());
        admission.wait(&mut first).await.unwrap();
        let mut second = waiting(&admission, claim(2, 1), 1000 * MB);
        assert!(timeout(Duration::from_secs(10), &mut second).await.is_err());
        drop(first);
        assert!(second.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_ends_with_the_deadline_or_the_limit() {
        let admission = admission();
        let held = [admitted(&admission, LIST), admitted(&admission, LIST)];
        for (given, ms) in [
            ("1500m", 1500),
            ("3S", 3000),
            ("2000000u", 2000),
            ("1H", 60_000),
            ("", 60_000),
            ("5s", 60_000),
        ] {
            let headers = HeaderMap::from_iter([(
                kv_proto::internals::hold::TIMEOUT_HEADER,
                HeaderValue::from_static(given),
            )]);
            let claim = Claim::new(
                Source::default(),
                &headers,
                &Extensions::new(),
                Encoding::Binary,
            );
            let began = Instant::now();
            assert_eq!(
                waiting(&admission, claim, LIST).await.err(),
                Some(ApiError::NoMemory)
            );
            assert_eq!(began.elapsed().as_millis(), ms, "{given}");
        }
        drop((waiting(&admission, claim(1, 1), LIST), held));
        // Requests that have left the queue do not block others.
        admitted(&admission, LIST);
    }
}
