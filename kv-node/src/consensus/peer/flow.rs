//! Decides when openraft can create the next request of a stream of AppendEntries, and which responses it sees.
//!
//! openraft sends two kinds of requests: with entries, and without, to say how far the log has been committed. It tells responses apart
//! only by the entry that they confirm. So a response also counts as one to every later request that ends at the same entry, even if that has
//! just been created. Take a leader that was paused while the others elected another one. It finds old responses in its buffers: the
//! first one commits an entry, so a request without entries follows, and the next one counts as the response to that. Now the old leader believes
//! that a majority still follows it, and answers a linearizable read with an old value.
//!
//! Therefore, openraft does not see a response if a later request ends at the same entry, and creates no such request while it counts a
//! response. The fault is in openraft 0.10.0-alpha.37, with `ReadPolicy::ReadIndex` and any network that sends requests
//! without waiting for earlier responses. Keep this rule until openraft matches each response to its own request.
//!
//! A request without entries also waits as long as another one will follow anyway: until all earlier ones have been answered, or all their
//! entries are committed. This saves messages: under load, the next entries follow soon, and say as well what has been committed.

use std::{
    collections::VecDeque,
    sync::Arc,
    task::{Poll, Waker, ready},
};

use futures::{Stream, StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;

use crate::{consensus::raft::log_store::Extent, format::types::TypeConfig};

type Request = AppendEntriesRequest<TypeConfig>;

/// The requests of one stream that have not been answered.
#[derive(Clone, Default)]
pub(super) struct Flow(Arc<Mutex<Unanswered>>);

#[derive(Default)]
struct Unanswered {
    /// The index of the last entry that each request confirms, the oldest first.
    requests: VecDeque<Option<u64>>,
    /// Whether openraft is counting the response to the first request.
    is_counting: bool,
    /// Woken when there are no more requests.
    sender: Option<Waker>,
}

impl Unanswered {
    /// Notes a response. Returns false if it would also count for a later request, whose own response will confirm the same entries.
    fn answer(&mut self, confirmed: Option<u64>) -> bool {
        self.is_counting = self.requests.get(1).is_none_or(|next| *next > confirmed);
        if !self.is_counting {
            self.requests.pop_front();
        }
        self.is_counting
    }

    /// Called when openraft has counted the last response that it has seen.
    fn counted(&mut self) {
        if !std::mem::take(&mut self.is_counting) {
            return;
        }
        self.requests.pop_front();
        if self.requests.is_empty()
            && let Some(sender) = self.sender.take()
        {
            sender.wake();
        }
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
        let (mut extent, mut last) = (Extent::default(), None);
        stream::poll_fn(move |context| {
            // Held while openraft creates a request, so that no response can begin to count for it.
            let mut unanswered = self.0.lock();
            if !unanswered.requests.is_empty() {
                while let Poll::Ready(Some(now)) = log.poll_next_unpin(context) {
                    extent = now;
                }
                let has_update = Some(extent.appended) > last || Some(extent.committed) >= last;
                if !has_update || unanswered.is_counting && unanswered.requests.len() == 1 {
                    unanswered.sender = Some(context.waker().clone());
                    return Poll::Pending;
                }
            }
            let request = ready!(requests.poll_next_unpin(context));
            if let Some(request) = &request {
                last = last_index(request);
                unanswered.requests.push_back(last);
            }
            Poll::Ready(request)
        })
    }

    /// Whether all requests have been answered.
    pub(super) fn is_idle(&self) -> bool {
        self.0.lock().requests.is_empty()
    }

    /// Passes responses on, except those that would count for several requests.
    pub(super) fn responses<E>(
        self,
        mut responses: impl Stream<Item = Result<StreamAppendResult<TypeConfig>, E>> + Send + Unpin,
    ) -> impl Stream<Item = Result<StreamAppendResult<TypeConfig>, E>> + Send {
        stream::poll_fn(move |context| {
            // openraft asks for the next response once it has counted the previous one.
            self.0.lock().counted();
            loop {
                let response = ready!(responses.poll_next_unpin(context));
                let Some(Ok(Ok(confirmed))) = &response else {
                    return Poll::Ready(response);
                };
                if self.0.lock().answer(confirmed.map(|id| id.index)) {
                    return Poll::Ready(response);
                }
            }
        })
    }
}

fn last_index(request: &Request) -> Option<u64> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id).map(|id| id.index)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::{FutureExt, channel::mpsc};
    use openraft::EntryPayload;

    use super::*;
    use crate::format::{
        samples::votes,
        types::{Entry, LogId},
    };

    fn id(index: u64) -> LogId {
        LogId::new_term_index(3, index)
    }

    /// A request with the entries after `prev` up to `last`.
    fn request(prev: u64, last: u64) -> Request {
        let entry = |index| Entry {
            log_id: id(index),
            payload: EntryPayload::Blank,
        };
        Request {
            vote: votes()[1],
            prev_log_id: Some(id(prev)),
            entries: (prev + 1..=last).map(entry).collect(),
            leader_commit: None,
        }
    }

    #[tokio::test]
    async fn a_response_never_counts_for_a_later_request() {
        let (log, extent) = watch::channel(Extent {
            appended: 2,
            ..Extent::default()
        });
        let flow = Flow::default();
        let created = [request(0, 2), request(2, 2), request(2, 5), request(5, 5)];
        let mut requests = flow.clone().requests(stream::iter(created), extent);
        let (answers, received) = mpsc::unbounded();
        let mut responses = flow.responses(received);
        let answer = |index| {
            answers
                .unbounded_send(Ok::<_, Infallible>(Ok(Some(id(index)))))
                .unwrap()
        };

        assert!(requests.next().await.is_some());
        assert!(
            requests.next().now_or_never().is_none(),
            "it says nothing that cannot wait"
        );
        answer(2);
        assert!(responses.next().await.is_some());
        assert!(
            requests.next().now_or_never().is_none(),
            "openraft is still counting the response"
        );
        assert!(responses.next().now_or_never().is_none());
        assert!(requests.next().await.is_some(), "now it is the only one");

        // New entries do not wait.
        log.send_modify(|extent| extent.appended = 5);
        assert!(requests.next().await.is_some());
        // Nor does the notification that all of them are committed.
        log.send_modify(|extent| extent.committed = 5);
        assert!(requests.next().await.is_some());

        answer(2);
        assert!(responses.next().await.is_some());
        answer(5);
        assert!(
            responses.next().now_or_never().is_none(),
            "it would count for the last one as well"
        );
        answer(5);
        assert!(responses.next().await.is_some());
    }
}
