//! Decides when openraft can create the next request of a stream of AppendEntries.
//!
//! openraft sends requests with entries, and requests without entries that only announce the commit
//! index. If no client of the follower waits for commits ([`super::commit_interest`]), the
//! announcement waits up to [`COMMIT_DELAY_MAX`] for the next entries, which carry the commit index
//! too. openraft creates a request only when its stream is polled, so not polling delays the
//! announcement.

use std::{
    sync::Arc,
    task::{Poll, Waker, ready},
    time::Duration,
};

use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::{EntryPayload, raft::AppendEntriesRequest};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_stream::wrappers::WatchStream;

use super::commit_interest::InterestNotice;
use crate::{consensus::raft::log_store::LogExtent, format::types::TypeConfig};

type Request = AppendEntriesRequest<TypeConfig>;

/// The longest delay before a commit is announced to a follower without waiting clients.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(10);

/// One stream of requests. Clones share it.
#[derive(Clone, Default)]
pub(super) struct AppendFlow(Arc<Mutex<FlowState>>);

#[derive(Default)]
struct FlowState {
    in_flight: usize,
    /// The index of the entry with which the latest request ended.
    last_index: Option<u64>,
    /// Whether the latest request had entries, all of them commands, and `COMMIT_DELAY_MAX` has not
    /// passed since. The commit of a membership change is never held back.
    may_delay_commit: bool,
    /// What the follower last said about whether any of its clients waits for commits.
    notice: InterestNotice,
    /// The task that sends the requests, while it waits. A notice wakes it.
    sender_waker: Option<Waker>,
}

impl FlowState {
    /// Whether the next request should be delayed if it has no new entries to carry.
    fn should_delay(&self) -> bool {
        self.notice == InterestNotice::NotInterested && self.may_delay_commit
    }

    fn record_request(&mut self, request: &Request) {
        self.may_delay_commit = !request.entries.is_empty()
            && request
                .entries
                .iter()
                .all(|entry| matches!(entry.payload, EntryPayload::Normal(_)));
        self.last_index = last_index(request);
        self.in_flight += 1;
    }
}

impl AppendFlow {
    /// Yields openraft's `requests`, but delays one that would only announce a commit for which the
    /// follower does not wait. `log` reports the last appended index of the leader's log.
    pub(super) fn schedule_requests(
        self,
        mut requests: impl Stream<Item = Request> + Send + Unpin,
        log: watch::Receiver<LogExtent>,
    ) -> impl Stream<Item = Request> + Send {
        let mut log = WatchStream::new(log);
        let mut extent = LogExtent::default();
        let mut delay_timer = Box::pin(sleep(COMMIT_DELAY_MAX));

        stream::poll_fn(move |context| {
            let mut state = self.0.lock();
            // Wait until the log has new entries, a notice arrives, or the timer expires. An
            // outdated `extent` can only be too low, so it is enough to refresh it in this loop.
            while state.should_delay() && Some(extent.appended) <= state.last_index {
                if let Poll::Ready(Some(latest)) = log.poll_next_unpin(context) {
                    extent = latest;
                } else if delay_timer.poll_unpin(context).is_ready() {
                    state.may_delay_commit = false;
                } else {
                    state.sender_waker = Some(context.waker().clone());
                    return Poll::Pending;
                }
            }

            let request = ready!(requests.poll_next_unpin(context));
            if let Some(request) = &request {
                state.record_request(request);
                if state.should_delay() {
                    delay_timer
                        .as_mut()
                        .reset(Instant::now() + COMMIT_DELAY_MAX);
                }
            }
            Poll::Ready(request)
        })
    }

    /// Whether all requests have been answered.
    pub(super) fn is_idle(&self) -> bool {
        self.0.lock().in_flight == 0
    }

    /// Notes the response to the oldest request.
    pub(super) fn record_response(&self) {
        let mut state = self.0.lock();
        state.in_flight = state.in_flight.saturating_sub(1);
    }

    /// Notes what the follower says about its clients.
    pub(super) fn record_notice(&self, notice: InterestNotice) {
        let mut state = self.0.lock();
        state.notice = notice;
        if let Some(waker) = state.sender_waker.take() {
            waker.wake();
        }
    }
}

fn last_index(request: &Request) -> Option<u64> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id).map(|id| id.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{
        samples::votes,
        types::{Entry, LogId, Proposal},
    };

    fn log_id(index: u64) -> LogId {
        LogId::new_term_index(3, index)
    }

    /// A request with the entries after `prev` up to `last`.
    fn request(prev: u64, last: u64) -> Request {
        let entry = |index| Entry {
            log_id: log_id(index),
            payload: EntryPayload::Normal(Proposal {
                encoded: "put".into(),
            }),
        };
        Request {
            // Any vote will do.
            vote: votes()[1],
            prev_log_id: Some(log_id(prev)),
            entries: (prev + 1..=last).map(entry).collect(),
            leader_commit: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unawaited_commit_is_delayed_until_new_entries_a_client_or_the_timeout() {
        let (log, extent) = watch::channel(LogExtent::default());
        let flow = AppendFlow::default();
        flow.record_notice(InterestNotice::NotInterested);
        let created =
            [(0, 1), (1, 2), (2, 2), (2, 3), (3, 3)].map(|(prev, last)| request(prev, last));
        let mut requests = flow
            .clone()
            .schedule_requests(stream::iter(created), extent);

        let started_at = Instant::now();
        for index in 1..=3 {
            log.send_modify(|extent| extent.appended = index);
            assert!(
                requests.next().now_or_never().is_some(),
                "entries never wait"
            );
            flow.record_response();
            log.send_modify(|extent| extent.committed = index);
            assert!(requests.next().now_or_never().is_none());
            // The first commit is carried by the next entry, the second waits for the timeout, and
            // the third for a client.
            if index == 2 {
                assert!(requests.next().await.is_some());
                flow.record_response();
            }
        }

        flow.record_notice(InterestNotice::Interested);
        assert!(requests.next().await.is_some());
        assert_eq!(started_at.elapsed(), COMMIT_DELAY_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_commit_of_commands_is_held_back() {
        let (_log, extent) = watch::channel(LogExtent::default());
        let flow = AppendFlow::default();
        flow.record_notice(InterestNotice::NotInterested);
        let mut first = request(0, 2);
        first.entries[0].payload = EntryPayload::Blank;
        let mut requests = flow
            .clone()
            .schedule_requests(stream::iter([first, request(2, 2)]), extent);

        assert!(requests.next().await.is_some());
        flow.record_response();
        assert!(requests.next().now_or_never().is_some());
    }
}
