//! Decides when openraft can create the next request of a stream of AppendEntries.
//!
//! openraft sends requests with entries, and requests without entries that only announce the commit
//! index. If no client of the follower waits for commits ([`super::commit_interest`]), the
//! announcement waits up to [`HOLD_MAX`] for the next entries, which carry the commit index too.
//! openraft creates a request only when its stream is polled, so not polling delays the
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

use super::commit_interest::Notice;
use crate::{consensus::raft::log_store::Extent, format::types::TypeConfig};

type Request = AppendEntriesRequest<TypeConfig>;

/// How long after its entries a follower without clients may have to wait for their commit.
const HOLD_MAX: Duration = Duration::from_millis(10);

/// One stream of requests. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Flow(Arc<Mutex<Sent>>);

#[derive(Default)]
struct Sent {
    unanswered: usize,
    /// The index of the entry with which the latest request ended.
    last: Option<u64>,
    /// Whether the latest request had entries, and only commands. A change of members is never held
    /// back.
    had_commands: bool,
    notice: Notice,
    /// The task that sends the requests, while it waits. A notice wakes it.
    sender: Option<Waker>,
}

impl Sent {
    /// Whether the next request has to wait, unless there are new entries.
    fn holds(&self) -> bool {
        self.notice == Notice::Unawaited && self.had_commands
    }

    fn note(&mut self, request: &Request) {
        let mut payloads = request
            .entries
            .iter()
            .map(|entry| &entry.payload)
            .peekable();
        self.had_commands = payloads.peek().is_some()
            && payloads.all(|payload| matches!(payload, EntryPayload::Normal(_)));
        self.last = last_index(request);
        self.unanswered += 1;
    }
}

impl Flow {
    /// Passes requests on. `log` is the extent of the log from which they are created.
    pub(super) fn requests(
        self,
        mut requests: impl Stream<Item = Request> + Send + Unpin,
        log: watch::Receiver<Extent>,
    ) -> impl Stream<Item = Request> + Send {
        let mut log = WatchStream::new(log);
        let mut extent = Extent::default();
        let mut due = Box::pin(sleep(HOLD_MAX));
        stream::poll_fn(move |context| {
            let mut sent = self.0.lock();
            // The log only grows, so it matters only while the request waits.
            while sent.holds() && Some(extent.appended) <= sent.last {
                if let Poll::Ready(Some(now)) = log.poll_next_unpin(context) {
                    extent = now;
                } else if due.poll_unpin(context).is_ready() {
                    sent.had_commands = false;
                } else {
                    sent.sender = Some(context.waker().clone());
                    return Poll::Pending;
                }
            }
            let request = ready!(requests.poll_next_unpin(context));
            if let Some(request) = &request {
                sent.note(request);
                if sent.holds() {
                    due.as_mut().reset(Instant::now() + HOLD_MAX);
                }
            }
            Poll::Ready(request)
        })
    }

    /// Whether all requests have been answered.
    pub(super) fn is_idle(&self) -> bool {
        self.0.lock().unanswered == 0
    }

    /// Notes the response to the oldest request.
    pub(super) fn answered(&self) {
        let mut sent = self.0.lock();
        sent.unanswered = sent.unanswered.saturating_sub(1);
    }

    /// Notes what the follower says about its clients.
    pub(super) fn told(&self, notice: Notice) {
        let mut sent = self.0.lock();
        sent.notice = notice;
        if let Some(sender) = sent.sender.take() {
            sender.wake();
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

    fn id(index: u64) -> LogId {
        LogId::new_term_index(3, index)
    }

    /// A request with the entries after `prev` up to `last`.
    fn request(prev: u64, last: u64) -> Request {
        let entry = |index| Entry {
            log_id: id(index),
            payload: EntryPayload::Normal(Proposal {
                encoded: "put".into(),
            }),
        };
        Request {
            vote: votes()[1],
            prev_log_id: Some(id(prev)),
            entries: (prev + 1..=last).map(entry).collect(),
            leader_commit: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_that_nobody_awaits_waits_for_entries_or_a_client_or_a_while() {
        let (log, extent) = watch::channel(Extent::default());
        let flow = Flow::default();
        flow.told(Notice::Unawaited);
        let created =
            [(0, 1), (1, 2), (2, 2), (2, 3), (3, 3)].map(|(prev, last)| request(prev, last));
        let mut requests = flow.clone().requests(stream::iter(created), extent);
        let began = Instant::now();
        for index in 1..=3 {
            log.send_modify(|extent| extent.appended = index);
            assert!(
                requests.next().now_or_never().is_some(),
                "entries never wait"
            );
            flow.answered();
            log.send_modify(|extent| extent.committed = index);
            assert!(requests.next().now_or_never().is_none());
            if index == 2 {
                assert!(requests.next().await.is_some());
                flow.answered();
            }
        }
        flow.told(Notice::Awaited);
        assert!(requests.next().await.is_some());
        assert_eq!(began.elapsed(), HOLD_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_commit_of_commands_is_held_back() {
        let (_log, extent) = watch::channel(Extent::default());
        let flow = Flow::default();
        flow.told(Notice::Unawaited);
        let mut first = request(0, 2);
        first.entries[0].payload = EntryPayload::Blank;
        let mut requests = flow
            .clone()
            .requests(stream::iter([first, request(2, 2)]), extent);
        assert!(requests.next().await.is_some());
        flow.answered();
        assert!(requests.next().now_or_never().is_some());
    }
}
