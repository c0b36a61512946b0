//! Decides when openraft can create the next request of a stream of AppendEntries.
//!
//! openraft sends two kinds of requests: with entries, and without, to say how far the log has been committed. One without entries waits as long
//! as another one will follow anyway: until all earlier ones have been answered, or all their entries are committed. This saves messages:
//! under load, the next entries follow soon, and say as well what has been committed.

use std::{
    sync::Arc,
    task::{Poll, Waker, ready},
};

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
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
    requests: usize,
    /// Woken when there are no more requests.
    sender: Option<Waker>,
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
            let mut unanswered = self.0.lock();
            if unanswered.requests > 0 {
                while let Poll::Ready(Some(now)) = log.poll_next_unpin(context) {
                    extent = now;
                }
                let has_update = Some(extent.appended) > last || Some(extent.committed) >= last;
                if !has_update {
                    unanswered.sender = Some(context.waker().clone());
                    return Poll::Pending;
                }
            }
            let request = ready!(requests.poll_next_unpin(context));
            if let Some(request) = &request {
                last = last_index(request);
                unanswered.requests += 1;
            }
            Poll::Ready(request)
        })
    }

    /// Whether all requests have been answered.
    pub(super) fn is_idle(&self) -> bool {
        self.0.lock().requests == 0
    }

    /// Notes the response to the oldest request.
    pub(super) fn answered(&self) {
        let mut unanswered = self.0.lock();
        unanswered.requests = unanswered.requests.saturating_sub(1);
        if unanswered.requests == 0
            && let Some(sender) = unanswered.sender.take()
        {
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
    use futures::FutureExt;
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
    async fn a_request_without_entries_waits_while_another_will_follow() {
        let (log, extent) = watch::channel(Extent {
            appended: 2,
            ..Extent::default()
        });
        let flow = Flow::default();
        let created = [request(0, 2), request(2, 2), request(2, 5), request(5, 5)];
        let mut requests = flow.clone().requests(stream::iter(created), extent);

        assert!(requests.next().await.is_some());
        assert!(
            requests.next().now_or_never().is_none(),
            "it says nothing that cannot wait"
        );
        flow.answered();
        assert!(requests.next().await.is_some(), "now it is the only one");

        // New entries do not wait.
        log.send_modify(|extent| extent.appended = 5);
        assert!(requests.next().await.is_some());
        // Nor does the notification that all of them are committed.
        log.send_modify(|extent| extent.committed = 5);
        assert!(requests.next().await.is_some());
    }
}
