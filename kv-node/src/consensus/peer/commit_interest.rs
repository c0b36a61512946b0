//! Lets a follower tell its leader whether any of its clients is waiting for commits.
//!
//! After an isolated write, the leader announces the commit in a request of its own, which wakes
//! each follower once more. A follower without clients can learn the commit index from the next
//! entry instead. It reports this with a *notice* among its responses to AppendEntries, and
//! [`super::flow`] acts on that. Notices only decide when a request is sent, so nothing is unsafe
//! if one is late.

use std::{
    sync::Arc,
    task::{Poll, Waker, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use kv_proto::peer::Frame;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Request, Status, metadata::MetadataValue};

/// Marks a stream whose sender understands notices. Releases before 0.1.3 would take one for a
/// broken response.
const HEADER: &str = "quorate-notices";
/// How long a follower stays interested in commits after a client request.
const LINGER: Duration = Duration::from_secs(1);

/// Whether any client of a follower is waiting for commits. A stream starts in the state `Awaited`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Notice {
    #[default]
    Awaited,
    Unawaited,
}

impl Notice {
    /// Encodes the notice as a single byte, which is shorter than any response.
    fn frame(self) -> Frame {
        let payload = Bytes::from_static(match self {
            Notice::Awaited => &[1],
            Notice::Unawaited => &[0],
        });
        Frame { payload }
    }

    /// Decodes a notice. Returns `None` if the frame is an AppendEntries response.
    pub(super) fn of(frame: &Frame) -> Option<Notice> {
        match frame.payload[..] {
            [1] => Some(Notice::Awaited),
            [0] => Some(Notice::Unawaited),
            _ => None,
        }
    }
}

/// Asks the follower for notices.
pub(super) fn invite<T>(request: &mut Request<T>) {
    request
        .metadata_mut()
        .insert(HEADER, MetadataValue::from_static("1"));
}

/// Whether the leader has asked for notices.
pub(super) fn is_invited<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(HEADER)
}

/// Tracks whether recent requests on this node need the latest commit index. Clones share the
/// state.
#[derive(Clone, Default)]
pub(crate) struct CommitInterest(Arc<Mutex<Latest>>);

#[derive(Default)]
struct Latest {
    request: Option<Instant>,
    /// Wakes the response stream that last sent `Unawaited` to its leader.
    stream: Option<Waker>,
}

impl CommitInterest {
    /// Records a client request, and wakes the response stream so that the leader is notified
    /// immediately.
    pub(crate) fn note(&self) {
        let mut latest = self.0.lock();
        latest.request = Some(Instant::now());
        if let Some(stream) = latest.stream.take() {
            stream.wake();
        }
    }

    /// Whether a request arrived within `LINGER`. If not, the next request wakes `stream`.
    fn is_present(&self, stream: &Waker) -> bool {
        let mut latest = self.0.lock();
        let is_present = latest.request.is_some_and(|at| at.elapsed() < LINGER);
        if !is_present {
            latest.stream = Some(stream.clone());
        }
        is_present
    }

    /// Adds notices to a follower's responses. `Unawaited` is only sent together with a response,
    /// so it needs no extra packet.
    pub(super) fn among(
        self,
        responses: impl Stream<Item = Result<Frame, Status>> + Send,
        has_watches: impl Fn() -> bool + Send,
    ) -> impl Stream<Item = Result<Frame, Status>> + Send {
        let mut responses = Box::pin(responses);
        let mut told = Notice::Awaited;
        let mut next = None;
        stream::poll_fn(move |context| {
            if let Some(response) = next.take() {
                return Poll::Ready(Some(response));
            }
            let waker = context.waker();
            let is_awaited = || has_watches() || self.is_present(waker);
            if told == Notice::Unawaited && is_awaited() {
                told = Notice::Awaited;
                return Poll::Ready(Some(Ok(told.frame())));
            }
            let response = ready!(responses.poll_next_unpin(context));
            if told == Notice::Awaited && matches!(response, Some(Ok(_))) && !is_awaited() {
                told = Notice::Unawaited;
                next = response;
                return Poll::Ready(Some(Ok(told.frame())));
            }
            Poll::Ready(response)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::{FutureExt, channel::mpsc};
    use openraft::raft::AppendResult;

    use super::{Notice::*, *};
    use crate::format::{self, types::TypeConfig};

    fn shortest_response() -> Result<Frame, Status> {
        let payload = format::encode::<AppendResult<TypeConfig>>(&Ok(None)).unwrap();
        Ok(Frame { payload })
    }

    /// Drains the frames that are ready. `None` stands for a response.
    fn packet(
        frames: &mut (impl Stream<Item = Result<Frame, Status>> + Unpin),
    ) -> Vec<Option<Notice>> {
        let ready = std::iter::from_fn(|| frames.next().now_or_never()?);
        ready.map(|frame| Notice::of(&frame.unwrap())).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_leader_hears_when_clients_come_and_go() {
        let commit_interest = CommitInterest::default();
        let is_watched = AtomicBool::new(false);
        let (sender, responses) = mpsc::unbounded();
        let respond = || sender.unbounded_send(shortest_response()).unwrap();
        let has_watches = || is_watched.load(Ordering::Relaxed);
        let mut frames = commit_interest.clone().among(responses, has_watches);
        assert_eq!(packet(&mut frames), []);
        respond();
        respond();
        assert_eq!(packet(&mut frames), [Some(Unawaited), None, None]);

        commit_interest.note();
        assert_eq!(packet(&mut frames), [Some(Awaited)]);
        respond();
        assert_eq!(packet(&mut frames), [None]);
        tokio::time::advance(LINGER).await;
        respond();
        assert_eq!(packet(&mut frames), [Some(Unawaited), None]);

        is_watched.store(true, Ordering::Relaxed);
        respond();
        assert_eq!(packet(&mut frames), [Some(Awaited), None]);
        tokio::time::advance(10 * LINGER).await;
        respond();
        assert_eq!(packet(&mut frames), [None]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_wakes_a_stream_without_responses() {
        let commit_interest = CommitInterest::default();
        let responses = stream::iter([shortest_response()]).chain(stream::pending());
        let frames = commit_interest.clone().among(responses, || false);
        let sent = tokio::spawn(frames.take(3).collect::<Vec<_>>());
        tokio::time::sleep(LINGER).await;
        commit_interest.note();
        let sent = tokio::time::timeout(LINGER, sent).await.unwrap().unwrap();
        assert_eq!(Notice::of(sent[2].as_ref().unwrap()), Some(Awaited));
    }
}
