//! The responses of one keep-alive stream, which can carry the renewals of many leases.
//!
//! etcd responds in the order of the requests, and a program may rely on that. But some renewals
//! wait for a disk here, and a client gives up a lease whose response is late. So the order is kept
//! until a response has waited too long for earlier ones. Responses then overtake those of other
//! leases, until no request is pending. That suits the libraries that share a stream among leases,
//! such as etcd's for Go and jetcd, because they go by the ID in the response.

use std::{collections::BTreeMap, pin::Pin, time::Duration};

use futures::{
    Stream, StreamExt,
    stream::{self, Fuse, FuturesUnordered},
};
use kv_core::AccessRequest;
use kv_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::time::{Instant, sleep_until};
use tonic::{Status, Streaming};

use crate::{api::request::session::Session, consensus::health::limits::OVERDUE_TICKS};

/// Concurrent renewals per stream. Further requests are not read before earlier ones have been
/// answered.
const RENEWALS_MAX: usize = 256;

type RenewResult = Result<LeaseKeepAliveResponse, Status>;

/// Renews a lease for each request. The responses end with the requests.
pub(super) fn respond(
    session: Session,
    requests: Streaming<LeaseKeepAliveRequest>,
) -> impl Stream<Item = RenewResult> {
    let hold_max = session.node().inner.leadership.tick_interval() * OVERDUE_TICKS;
    run_renewals(requests, hold_max, move |id| renew(session.clone(), id))
}

/// Renews a lease. The TTL in the response is 0 if the lease does not exist.
async fn renew(session: Session, id: i64) -> RenewResult {
    // Buffered requests are always ready, so a flood would keep other tasks from running.
    tokio::task::coop::consume_budget().await;

    session.authorize(AccessRequest::LeaseRenew(id)).await?;
    let ttl = session
        .retry_while_leaderless(|| session.node().renew_lease(id))
        .await?;

    // Only the primary decides when the lease ends. Checked afterwards, because the cluster may
    // have been fenced meanwhile.
    session.require_primary()?;
    Ok(LeaseKeepAliveResponse {
        header: Some(session.header(session.node().store().revision())),
        id,
        ttl,
    })
}

/// Runs `renew` concurrently for the requests. A response waits for those of other leases for at
/// most `hold_max`.
fn run_renewals<F: Future<Output = RenewResult>>(
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>>,
    hold_max: Duration,
    renew: impl Fn(i64) -> F,
) -> impl Stream<Item = RenewResult> {
    let renewals = requests
        .zip(stream::iter(0..))
        .map(move |(request, number)| {
            let lease = request.as_ref().ok().map(|request| request.id);
            let renewal = request.map(|request| renew(request.id));
            (number, lease, async move {
                match renewal {
                    Ok(renewal) => (number, renewal.await),
                    Err(status) => (number, Err(status)),
                }
            })
        });

    let state = Renewals {
        unread: Box::pin(renewals.fuse()),
        running: FuturesUnordered::new(),
        order: ResponseOrder::new(hold_max),
    };
    stream::unfold(state, |mut state| async move {
        Some((state.next_response().await?, state))
    })
}

/// The renewals of a stream, which are numbered in the order of their requests.
struct Renewals<S, F> {
    unread: Pin<Box<Fuse<S>>>,
    running: FuturesUnordered<F>,
    order: ResponseOrder,
}

impl<S, F> Renewals<S, F>
where
    S: Stream<Item = (u64, Option<i64>, F)>,
    F: Future<Output = (u64, RenewResult)>,
{
    /// `None` once all requests are answered.
    async fn next_response(&mut self) -> Option<RenewResult> {
        loop {
            if let Some(response) = self.order.take_first() {
                return Some(response);
            }

            let has_room = self.order.slots.len() < RENEWALS_MAX;
            tokio::select! {
                biased;
                Some((number, lease, renewal)) = self.unread.next(), if has_room => {
                    self.order.add(number, lease);
                    self.running.push(renewal);
                }
                Some((number, result)) = self.running.next() => self.order.finish(number, result),
                Some(response) = self.order.overtake() => return Some(response),
                else => return None,
            }
        }
    }
}

/// Decides which response is sent next.
struct ResponseOrder {
    /// The unanswered requests by their number.
    slots: BTreeMap<u64, Slot>,
    /// How long a response that is ready waits for earlier ones.
    hold_max: Duration,
    /// Whether a response has overtaken another since there last was no request. Holding further
    /// ones would only limit the rate of the stream.
    is_out_of_order: bool,
}

struct Slot {
    /// `None` for a request that could not be read.
    lease: Option<i64>,
    /// The result, and when the renewal has finished.
    finished: Option<(RenewResult, Instant)>,
}

impl ResponseOrder {
    fn new(hold_max: Duration) -> ResponseOrder {
        ResponseOrder {
            slots: BTreeMap::new(),
            hold_max,
            is_out_of_order: false,
        }
    }

    fn add(&mut self, number: u64, lease: Option<i64>) {
        self.is_out_of_order &= !self.slots.is_empty();
        let finished = None;
        self.slots.insert(number, Slot { lease, finished });
    }

    fn finish(&mut self, number: u64, result: RenewResult) {
        if let Some(slot) = self.slots.get_mut(&number) {
            slot.finished = Some((result, Instant::now()));
        }
    }

    /// The response to the oldest request, if it is ready.
    fn take_first(&mut self) -> Option<RenewResult> {
        let mut first = self.slots.first_entry()?;
        let (result, _) = first.get_mut().finished.take()?;
        first.remove();
        Some(result)
    }

    /// Waits until a response may overtake earlier ones. `None` if there is no candidate.
    /// Cancel-safe.
    async fn overtake(&mut self) -> Option<RenewResult> {
        let (number, finished_at) = self.next_to_overtake()?;
        if !self.is_out_of_order {
            sleep_until(finished_at + self.hold_max).await;
            self.is_out_of_order = true;
        }

        let (result, _) = self.slots.remove(&number)?.finished?;
        Some(result)
    }

    /// The response that has been ready for longest, among those that are the next of their lease.
    /// An error never overtakes, because it ends the stream.
    fn next_to_overtake(&self) -> Option<(u64, Instant)> {
        // The usual case, which needs no map.
        if self.slots.values().all(|slot| slot.finished.is_none()) {
            return None;
        }

        let mut first_slots = BTreeMap::new();
        for (&number, slot) in &self.slots {
            first_slots.entry(slot.lease).or_insert((number, slot));
        }

        let ready = first_slots
            .into_values()
            .filter_map(|(number, slot)| match slot.finished {
                Some((Ok(_), finished_at)) => Some((number, finished_at)),
                Some((Err(_), _)) | None => None,
            });
        ready.min_by_key(|&(number, finished_at)| (finished_at, number))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::sleep;

    use super::*;

    const HOLD_MAX: Duration = Duration::from_millis(500);
    /// The lease whose renewal fails.
    const DENIED: i64 = -1;

    /// Takes the time of each request, its lease, and how long its renewal takes. Returns the time
    /// and the lease of each response. Times are in milliseconds.
    async fn responses(requests: &[(u64, i64, u64)]) -> Vec<(u128, i64)> {
        let started_at = Instant::now();
        let arrivals = stream::iter(requests).then(async |&(at_ms, id, _)| {
            sleep_until(started_at + Duration::from_millis(at_ms)).await;
            Ok(LeaseKeepAliveRequest { id })
        });

        let started_count = Cell::new(0);
        let renew = |id| {
            let (_, _, takes_ms) = requests[started_count.replace(started_count.get() + 1)];
            async move {
                sleep(Duration::from_millis(takes_ms)).await;
                if id == DENIED {
                    return Err(Status::permission_denied(""));
                }
                Ok(LeaseKeepAliveResponse {
                    id,
                    ..Default::default()
                })
            }
        };

        let responses = run_renewals(arrivals, HOLD_MAX, renew).map(|result| {
            let id = result.map_or(DENIED, |response| response.id);
            (started_at.elapsed().as_millis(), id)
        });
        responses.collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn responses_keep_their_order_if_all_renewals_are_slow_or_one_is_a_little_slower() {
        let requests = [(0, 1, 3400), (0, 2, 3000), (0, 3, 3500)];
        assert_eq!(
            responses(&requests).await,
            [(3400, 1), (3400, 2), (3500, 3)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn responses_overtake_a_stalled_renewal_until_it_ends() {
        let during_stall = [(0, 1, 5000), (0, 2, 10), (1000, 3, 10)];
        let after_stall = [(6000, 1, 100), (6000, 2, 10)];
        assert_eq!(
            responses(&[&during_stall[..], &after_stall].concat()).await,
            [(510, 2), (1010, 3), (5000, 1), (6100, 1), (6100, 2)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn errors_and_responses_for_the_same_lease_do_not_overtake() {
        let requests = [(0, 1, 5000), (0, 1, 10), (0, DENIED, 10), (0, 2, 10)];
        assert_eq!(
            responses(&requests).await,
            [(510, 2), (5000, 1), (5000, 1), (5000, DENIED)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_with_too_many_pending_renewals_is_not_read() {
        let mut requests = vec![(0, 1, 5000); RENEWALS_MAX];
        requests.push((0, 2, 10));
        assert_eq!(responses(&requests).await.last(), Some(&(5010, 2)));
    }
}
