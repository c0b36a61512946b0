//! Limits how often each client can write to a site.
//!
//! A write is a request with any method but `GET`, `HEAD` and `OPTIONS`. A client is an IPv4
//! address or an IPv6 /64 network. Each client has a token bucket that holds the writes of one
//! minute, and refills evenly. A rejected write takes no token.
//!
//! Pages resend a form until it is answered, so an outage would use up a visitor's tokens. An exact
//! repetition of an accepted write that is [safe to send twice](resend) changes nothing more, and
//! therefore draws on a second, much larger bucket.
//!
//! Clients and accepted writes are kept in caches of a fixed size. An evicted client starts with
//! full buckets, so a flood from many addresses never locks out a visitor.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use governor::clock::{Clock, DefaultClock};
use governor::middleware::NoOpMiddleware;
use governor::state::{InMemoryState, NotKeyed};
use governor::{Quota, RateLimiter};
use http::Method;
use http::request::Parts;
use quick_cache::sync::Cache;

use crate::request::replay::ReplayBuffer;
use crate::request::resend;

/// Maximum number of clients whose buckets are kept.
const CLIENTS_MAX: usize = 65_536;
/// Maximum number of accepted writes whose repetitions are recognized.
const ACCEPTED_WRITES_MAX: usize = 65_536;
/// The bucket for repetitions is this many times as large. All of a minute's forms can then be
/// resent once per second.
const RESENDS_PER_WRITE: NonZeroU32 = NonZeroU32::new(60).expect("not zero");

type Bucket<C> = RateLimiter<NotKeyed, InMemoryState, C, NoOpMiddleware<<C as Clock>::Instant>>;

/// A hash of a write's method, target and body, which is equal for its repetitions.
type Fingerprint = [u8; blake3::OUT_LEN];

/// The write limit of one listener.
pub(crate) struct WriteLimit<C: Clock = DefaultClock> {
    writes_per_minute: NonZeroU32,
    clock: C,
    clients: Cache<IpAddr, Arc<ClientBuckets<C>>>,
    accepted_writes: Cache<(IpAddr, Fingerprint), ()>,
}

struct ClientBuckets<C: Clock> {
    writes: Bucket<C>,
    resends: Bucket<C>,
    /// Whether the log has named this client.
    is_reported: AtomicBool,
}

impl<C: Clock> std::fmt::Debug for WriteLimit<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "WriteLimit({} per minute)", self.writes_per_minute)
    }
}

impl WriteLimit {
    pub(crate) fn new(writes_per_minute: NonZeroU32) -> WriteLimit {
        WriteLimit::with_clock(writes_per_minute, DefaultClock::default())
    }

    /// Counts a request if it is a write.
    ///
    /// # Errors
    /// How long the client must wait, if it has reached its limit.
    pub(crate) async fn admit(
        &self,
        address: IpAddr,
        request: &Parts,
        body: &ReplayBuffer,
    ) -> Result<(), Duration> {
        if matches!(request.method, Method::GET | Method::HEAD | Method::OPTIONS) {
            return Ok(());
        }

        // In a box, because every request would otherwise need room for this future.
        let fingerprint = Box::pin(read_fingerprint(request, body)).await;
        self.take_token(address, fingerprint)
    }
}

impl<C: Clock + Clone> WriteLimit<C> {
    fn with_clock(writes_per_minute: NonZeroU32, clock: C) -> WriteLimit<C> {
        WriteLimit {
            writes_per_minute,
            clock,
            clients: Cache::new(CLIENTS_MAX),
            accepted_writes: Cache::new(ACCEPTED_WRITES_MAX),
        }
    }

    fn take_token(
        &self,
        address: IpAddr,
        fingerprint: Option<Fingerprint>,
    ) -> Result<(), Duration> {
        let client = kv_serve::client_of(address);
        let buckets = self.buckets_of(client);
        let write = fingerprint.map(|fingerprint| (client, fingerprint));
        let is_resend = write.is_some_and(|write| self.accepted_writes.get(&write).is_some());

        let bucket = if is_resend {
            &buckets.resends
        } else {
            &buckets.writes
        };
        if let Err(refusal) = bucket.check() {
            if !buckets.is_reported.swap(true, Relaxed) {
                tracing::warn!(%client, "a client has reached --max-writes-per-minute");
            }
            return Err(refusal.wait_time_from(self.clock.now()));
        }

        if let Some(write) = write {
            self.accepted_writes.insert(write, ());
        }
        Ok(())
    }

    fn buckets_of(&self, client: IpAddr) -> Arc<ClientBuckets<C>> {
        let new_bucket = |per_minute| {
            RateLimiter::direct_with_clock(Quota::per_minute(per_minute), self.clock.clone())
        };
        let Ok(buckets) = self.clients.get_or_insert_with(&client, || {
            Ok::<_, std::convert::Infallible>(Arc::new(ClientBuckets {
                writes: new_bucket(self.writes_per_minute),
                resends: new_bucket(self.writes_per_minute.saturating_mul(RESENDS_PER_WRITE)),
                is_reported: AtomicBool::new(false),
            }))
        });
        buckets
    }
}

/// `None` unless the write is safe to send twice, and its body is small and arrives in time. The
/// body is part of the fingerprint, because a client can reuse a ticket for other contents.
async fn read_fingerprint(request: &Parts, body: &ReplayBuffer) -> Option<Fingerprint> {
    let parameters = resend::parameters_without_marker(&request.uri)?;
    let body = resend::read_small_body(body).await?;

    let mut hasher = blake3::Hasher::new();
    let head = [request.method.as_str(), request.uri.path()];
    for part in head.into_iter().chain(parameters) {
        // No part can contain a line feed, so different requests give different input.
        hasher.update(part.as_bytes()).update(b"\n");
    }
    Some(hasher.update(b"\0").update(&body).finalize().into())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use governor::clock::FakeRelativeClock;

    use super::*;

    const PER_MINUTE: u32 = 6;
    const REFILL_TIME: Duration = Duration::from_secs(10);

    fn new_limit() -> WriteLimit<FakeRelativeClock> {
        let per_minute = NonZeroU32::new(PER_MINUTE).unwrap();
        WriteLimit::with_clock(per_minute, FakeRelativeClock::default())
    }

    /// Writes until the first rejection, and returns the number of accepted writes.
    fn flood(
        limit: &WriteLimit<FakeRelativeClock>,
        address: &str,
        fingerprint: Option<Fingerprint>,
    ) -> u32 {
        let address = address.parse().unwrap();
        let accepted = (0..10_000).take_while(|_| limit.take_token(address, fingerprint).is_ok());
        accepted.count() as u32
    }

    #[test]
    fn a_client_gets_a_minute_of_writes_at_once_and_then_an_even_rate() {
        let limit = new_limit();
        assert_eq!(flood(&limit, "192.0.2.1", None), PER_MINUTE);

        // Rejected writes do not prolong the wait.
        for _ in 0..100 {
            let result = limit.take_token([192, 0, 2, 1].into(), None);
            assert_eq!(result, Err(REFILL_TIME));
        }
        limit.clock.advance(REFILL_TIME);
        assert_eq!(flood(&limit, "192.0.2.1", None), 1);
    }

    #[test]
    fn a_client_is_an_ipv4_address_or_an_ipv6_network() {
        let limit = new_limit();
        for (address, expected) in [
            ("192.0.2.1", PER_MINUTE),
            ("::ffff:192.0.2.1", 0),
            ("::ffff:192.0.2.2", PER_MINUTE),
            ("64:ff9b::192.0.2.2", 0),
            ("64:ff9b::192.0.2.3", PER_MINUTE),
            ("2001:db8:0:1::1", PER_MINUTE),
            ("2001:db8:0:1:ffff::2", 0),
            ("2001:db8:0:2::1", PER_MINUTE),
        ] {
            assert_eq!(flood(&limit, address, None), expected, "{address}");
        }
    }

    #[test]
    fn only_repetitions_of_accepted_writes_use_the_larger_bucket() {
        let limit = new_limit();
        let (accepted, rejected) = (Some([1; 32]), Some([2; 32]));

        let resends = PER_MINUTE * RESENDS_PER_WRITE.get();
        assert_eq!(flood(&limit, "192.0.2.1", accepted), 1 + resends);
        assert_eq!(flood(&limit, "192.0.2.1", None), PER_MINUTE - 1);

        limit.clock.advance(REFILL_TIME / 2);
        assert_eq!(flood(&limit, "192.0.2.1", rejected), 0);
        assert_eq!(flood(&limit, "192.0.2.1", rejected), 0);
        assert!(flood(&limit, "192.0.2.1", accepted) > 0);
    }

    #[test]
    fn many_addresses_neither_grow_the_table_nor_free_an_active_flooder() {
        let limit = new_limit();
        assert_eq!(flood(&limit, "192.0.2.1", None), PER_MINUTE);

        for number in 0..3 * CLIENTS_MAX as u32 {
            assert!(
                limit
                    .take_token(Ipv4Addr::from(number).into(), None)
                    .is_ok()
            );
            if number % 100 == 0 {
                assert_eq!(flood(&limit, "192.0.2.1", None), 0);
            }
        }
        assert!(limit.clients.len() <= CLIENTS_MAX);
    }
}
