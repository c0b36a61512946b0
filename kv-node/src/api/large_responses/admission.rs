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
//!
//! A `Source` is a client's address.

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
use kv_serve::{Allocation, FairPool};
use metrics::Gauge;
use tokio::{
    sync::{Notify, Semaphore},
    time::timeout,
};

use super::{FairSemaphore, KeyedQueues, acquire_permit};
use crate::{
    api::{errors::ApiError, server::memory::Reservation},
    security::auth::{ConnectionInfo, Source},
};

/// Reads up to this size are in the lane for medium reads. It is more than the largest value with
/// the default limit for requests.
const MEDIUM_READ_BYTES_MAX: usize = 2 << 20;
/// The lane for medium reads gets the total memory divided by this number.
const MEDIUM_LANE_DIVISOR: usize = 4;
/// How long a request waits at most: Kubernetes' timeout for a list.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// A response that has not moved for this long can be aborted. A client may have to wait this long
/// twice: during its own turn, and during that of a client that does not read. Both waits together
/// must stay below etcdctl's timeout of 5 s.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the request at the front of the queue checks for stalled responses.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How a response is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum ResponseEncoding {
    Binary,
    Json,
}

impl ResponseEncoding {
    /// How many times the keys and values are in memory while the response is built.
    fn copies(self) -> usize {
        match self {
            // One copy as read from the store, and one encoded.
            ResponseEncoding::Binary => 2,
            // The gateway also decodes the binary response and encodes it as JSON, in which base64
            // makes the keys and values larger.
            ResponseEncoding::Json => 4,
        }
    }
}

/// The memory that a request needs for its response, and what it has reserved.
pub(in crate::api) struct MemoryClaim {
    source: Source,
    connection: Option<SocketAddr>,
    wait_max: Duration,
    encoding: ResponseEncoding,
    /// The size of the read, when it was last planned.
    read_bytes: usize,
    /// At most this many bytes of the read are in memory at a time. It is 0 for an exempt claim,
    /// which therefore never needs a reservation.
    resident_bytes_max: usize,
    /// `None` until memory is reserved, which never happens for a small response.
    reservation: Option<Reservation>,
}

impl MemoryClaim {
    /// The claim of a request with these headers and extensions.
    pub(in crate::api) fn new(
        source: Source,
        headers: &HeaderMap,
        extensions: &Extensions,
        encoding: ResponseEncoding,
    ) -> MemoryClaim {
        MemoryClaim {
            source,
            connection: extensions
                .get::<ConnectionInfo>()
                .map(|connection| connection.remote_address),
            wait_max: time_left(headers).map_or(WAIT_MAX, |remaining| remaining.min(WAIT_MAX)),
            encoding,
            resident_bytes_max: usize::MAX,
            ..MemoryClaim::exempt()
        }
    }

    /// For a read whose result is not sent to a client. It never waits.
    pub(in crate::api) fn exempt() -> MemoryClaim {
        MemoryClaim {
            source: Source::default(),
            connection: None,
            wait_max: Duration::ZERO,
            encoding: ResponseEncoding::Binary,
            read_bytes: 0,
            resident_bytes_max: 0,
            reservation: None,
        }
    }

    pub(in crate::api) fn source(&self) -> Source {
        self.source
    }

    pub(in crate::api) fn encoding(&self) -> ResponseEncoding {
        self.encoding
    }

    /// Declares that no more than this much of the read is in memory at a time.
    pub(in crate::api) fn limit_resident_bytes(&mut self, bytes: usize) {
        self.resident_bytes_max = bytes;
    }

    /// Adds the reserved memory to the extensions of the response.
    pub(in crate::api) fn attach_to_response(self, extensions: &mut Extensions) {
        if let Some(reservation) = self.reservation {
            extensions.insert(Arc::new(reservation));
        }
    }

    /// How much of the read is in memory at a time.
    fn resident_bytes(&self) -> usize {
        self.read_bytes.min(self.resident_bytes_max)
    }

    /// The memory needed to build the response, including all copies.
    fn required_bytes(&self) -> usize {
        self.resident_bytes().saturating_mul(self.encoding.copies())
    }
}

/// The memory for responses with keys, and the requests that wait for it.
pub(in crate::api) struct MemoryAdmission {
    medium: MemoryLane,
    large: MemoryLane,
}

impl MemoryAdmission {
    /// Creates admission control with a budget of `bytes`. The gauge counts waiting requests.
    pub(in crate::api) fn new(bytes: usize, waiting_gauge: Gauge) -> MemoryAdmission {
        let medium_bytes = bytes / MEDIUM_LANE_DIVISOR;
        MemoryAdmission {
            medium: MemoryLane::new(medium_bytes, waiting_gauge.clone()),
            large: MemoryLane::new(bytes - medium_bytes, waiting_gauge),
        }
    }

    fn lane(&self, claim: &MemoryClaim) -> &MemoryLane {
        if claim.read_bytes <= MEDIUM_READ_BYTES_MAX {
            &self.medium
        } else {
            &self.large
        }
    }

    /// Reserves memory for a read of this size. Always succeeds after
    /// [`MemoryAdmission::wait_for_memory`], even if the read has grown since.
    ///
    /// # Errors
    /// [`ApiError::NoMemory`] if the request has to wait.
    pub(in crate::api) fn admit(
        &self,
        claim: &mut MemoryClaim,
        bytes: usize,
    ) -> Result<(), ApiError> {
        claim.read_bytes = bytes;
        if let Some(reservation) = &claim.reservation {
            reservation.resize(claim.required_bytes());
        } else if Reservation::is_needed(claim.resident_bytes()) {
            claim.reservation = Some(
                self.lane(claim)
                    .try_reserve(claim)
                    .ok_or(ApiError::NoMemory)?,
            );
        }
        Ok(())
    }

    /// Waits for the memory that [`MemoryAdmission::admit`] has refused.
    ///
    /// # Errors
    /// [`ApiError::NoMemory`] at the deadline of the call, or after [`WAIT_MAX`].
    pub(in crate::api) async fn wait_for_memory(
        &self,
        claim: &mut MemoryClaim,
    ) -> Result<(), ApiError> {
        let reserved = timeout(claim.wait_max, self.lane(claim).reserve(claim)).await;
        claim.reservation = Some(reserved.map_err(|_| ApiError::NoMemory)?);
        Ok(())
    }
}

/// Memory, and the queue for it.
struct MemoryLane {
    capacity_bytes: usize,
    pool: FairPool,
    memory_freed: Arc<Notify>,
    /// The pool charges a response at most half of the pool's capacity, so that a slow client
    /// leaves memory for others. This semaphore lets larger responses be built only one at a time.
    oversized_semaphore: Arc<Semaphore>,
    /// Lets one request per connection and client wait for `queue_front`. The client is part of the
    /// key, because a connection from a balancer carries many clients.
    by_connection: KeyedQueues<(Option<SocketAddr>, Source)>,
    /// Has one permit. Its holder is the next request to get memory.
    queue_front: FairSemaphore,
    waiting_count: AtomicUsize,
    waiting_gauge: Gauge,
}

impl MemoryLane {
    fn new(capacity_bytes: usize, waiting_gauge: Gauge) -> MemoryLane {
        MemoryLane {
            capacity_bytes,
            pool: FairPool::new(capacity_bytes, STALL_TIMEOUT),
            memory_freed: Arc::default(),
            oversized_semaphore: Arc::new(Semaphore::new(1)),
            by_connection: KeyedQueues::default(),
            queue_front: FairSemaphore::with_permits(1),
            waiting_count: AtomicUsize::new(0),
            waiting_gauge,
        }
    }

    fn is_oversized(&self, claim: &MemoryClaim) -> bool {
        claim.required_bytes() > self.capacity_bytes / 2
    }

    fn try_allocate(&self, claim: &MemoryClaim) -> Option<Allocation> {
        // Memory is charged to the other end of the connection, and for IPv6 to its /64 network.
        let peer = claim.source.normalized().peer;
        self.pool.place(
            peer.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            claim.required_bytes(),
        )
    }

    /// Reserves memory without waiting, unless other requests are queued or the claim is oversized.
    fn try_reserve(&self, claim: &MemoryClaim) -> Option<Reservation> {
        if self.waiting_count.load(Relaxed) > 0 || self.is_oversized(claim) {
            return None;
        }
        let oversized_permit = None;
        Some(Reservation::new(
            self.try_allocate(claim)?,
            oversized_permit,
            self.memory_freed.clone(),
        ))
    }

    async fn reserve(&self, claim: &MemoryClaim) -> Reservation {
        let _waiting = WaitingGuard::new(self);
        let _connection_permit = acquire_permit(
            self.by_connection
                .get_or_create((claim.connection, claim.source)),
        )
        .await;
        let _front_permit = self.queue_front.acquire(claim.source).await;
        let oversized_permit = if self.is_oversized(claim) {
            Some(acquire_permit(self.oversized_semaphore.clone()).await)
        } else {
            None
        };

        loop {
            if let Some(allocation) = self.try_allocate(claim) {
                return Reservation::new(allocation, oversized_permit, self.memory_freed.clone());
            }
            // Poll, because no event signals that a response has stalled.
            let _ = timeout(STALL_CHECK_INTERVAL, self.memory_freed.notified()).await;
        }
    }
}

/// Counts a request as waiting until it is dropped.
struct WaitingGuard<'a> {
    lane: &'a MemoryLane,
}

impl WaitingGuard<'_> {
    fn new(lane: &MemoryLane) -> WaitingGuard<'_> {
        lane.waiting_count.fetch_add(1, Relaxed);
        lane.waiting_gauge.increment(1);
        WaitingGuard { lane }
    }
}

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.lane.waiting_count.fetch_sub(1, Relaxed);
        self.lane.waiting_gauge.decrement(1);
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::BoxFuture};
    use http::HeaderValue;
    use tokio::time::Instant;

    use super::*;

    const MB: usize = 1 << 20;
    /// Two of these fill the lane for large reads.
    const LIST_BYTES: usize = 12 * MB;

    fn admission() -> MemoryAdmission {
        MemoryAdmission::new(64 * MB, Gauge::noop())
    }

    /// The claim of a client at `10.0.0.{host}`, on its connection from this port.
    fn claim(host: u8, port: u16) -> MemoryClaim {
        let address = IpAddr::from([10, 0, 0, host]);
        let source = Source {
            peer: Some(address),
            client: None,
        };
        MemoryClaim {
            connection: Some((address, port).into()),
            ..MemoryClaim::new(
                source,
                &HeaderMap::new(),
                &Extensions::new(),
                ResponseEncoding::Binary,
            )
        }
    }

    fn admitted_claim(admission: &MemoryAdmission, bytes: usize) -> MemoryClaim {
        let mut claim = claim(1, 1);
        admission.admit(&mut claim, bytes).unwrap();
        claim
    }

    /// A request that was refused, and has begun to wait.
    fn start_waiting(
        admission: &MemoryAdmission,
        mut claim: MemoryClaim,
        bytes: usize,
    ) -> BoxFuture<'_, Result<MemoryClaim, ApiError>> {
        assert_eq!(admission.admit(&mut claim, bytes), Err(ApiError::NoMemory));
        let mut waiting =
            async move { admission.wait_for_memory(&mut claim).await.map(|()| claim) }.boxed();
        assert!((&mut waiting).now_or_never().is_none());
        waiting
    }

    #[tokio::test(start_paused = true)]
    async fn smaller_reads_do_not_wait_behind_lists() {
        let admission = admission();
        let _lists = [
            admitted_claim(&admission, LIST_BYTES),
            admitted_claim(&admission, LIST_BYTES),
        ];
        let _next = start_waiting(&admission, claim(1, 1), LIST_BYTES);

        let _values: Vec<MemoryClaim> = (0..8).map(|_| admitted_claim(&admission, MB)).collect();
        let _next = start_waiting(&admission, claim(1, 1), MB);

        assert!(admitted_claim(&admission, 32 << 10).reservation.is_none());
        assert_eq!(
            admission.admit(&mut MemoryClaim::exempt(), LIST_BYTES),
            Ok(())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn new_request_does_not_overtake_a_waiting_one() {
        let admission = admission();
        let first = admitted_claim(&admission, LIST_BYTES);
        let _second = admitted_claim(&admission, LIST_BYTES / 2);
        let large = start_waiting(&admission, claim(1, 1), LIST_BYTES);
        // This one would fit.
        let smaller = start_waiting(&admission, claim(2, 1), LIST_BYTES / 2);

        drop(first);
        let mut large = large.now_or_never().unwrap().unwrap();
        let _smaller = smaller.now_or_never().unwrap().unwrap();
        assert_eq!(
            admission.admit(&mut large, 2 * LIST_BYTES),
            Ok(()),
            "it may have grown"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_with_many_requests_delays_others_by_one() {
        let other_connection = claim(1, 2);
        let other_client = claim(2, 1);
        for other in [other_connection, other_client] {
            let admission = admission();
            let admitted = [
                admitted_claim(&admission, LIST_BYTES),
                admitted_claim(&admission, LIST_BYTES),
            ];
            let mut greedy: Vec<_> = (0..20)
                .map(|_| start_waiting(&admission, claim(1, 1), LIST_BYTES))
                .collect();
            let other = start_waiting(&admission, other, LIST_BYTES);

            drop(admitted);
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
        admission.wait_for_memory(&mut first).await.unwrap();

        let mut second = start_waiting(&admission, claim(2, 1), 1000 * MB);
        assert!(timeout(Duration::from_secs(10), &mut second).await.is_err());

        drop(first);
        assert!(second.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_ends_with_the_deadline_or_the_limit() {
        let admission = admission();
        let admitted = [
            admitted_claim(&admission, LIST_BYTES),
            admitted_claim(&admission, LIST_BYTES),
        ];

        for (timeout_header, expected_ms) in [
            ("1500m", 1500),
            ("3S", 3000),
            ("2000000u", 2000),
            ("1H", 60_000),
            ("", 60_000),
            // Invalid, because the unit for seconds is `S`.
            ("5s", 60_000),
        ] {
            let headers = HeaderMap::from_iter([(
                kv_proto::internals::hold::TIMEOUT_HEADER,
                HeaderValue::from_static(timeout_header),
            )]);
            let claim = MemoryClaim::new(
                Source::default(),
                &headers,
                &Extensions::new(),
                ResponseEncoding::Binary,
            );

            let started_at = Instant::now();
            assert_eq!(
                start_waiting(&admission, claim, LIST_BYTES).await.err(),
                Some(ApiError::NoMemory)
            );
            assert_eq!(
                started_at.elapsed().as_millis(),
                expected_ms,
                "{timeout_header}"
            );
        }

        drop((start_waiting(&admission, claim(1, 1), LIST_BYTES), admitted));
        // Requests that have left the queue do not block others.
        admitted_claim(&admission, LIST_BYTES);
    }
}
