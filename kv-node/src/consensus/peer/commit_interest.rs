//! Lets a follower tell its leader whether any of its clients is waiting for commits.
//!
//! If no other write follows, the leader announces a commit in a separate request, which wakes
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
const NOTICES_HEADER: &str = "quorate-notices";
/// How long a follower stays interested in commits after a client request.
const INTEREST_TTL: Duration = Duration::from_secs(1);

/// Whether any client of a follower is waiting for commits. A stream starts in the state
/// `Interested`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum InterestNotice {
    #[default]
    Interested,
    NotInterested,
}

impl InterestNotice {
    /// Encodes the notice as a single byte, which is shorter than any response.
    fn to_frame(self) -> Frame {
        let payload = Bytes::from_static(match self {
            InterestNotice::Interested => &[1],
            InterestNotice::NotInterested => &[0],
        });
        Frame { payload }
    }

    /// Decodes a notice. Returns `None` if the frame is an AppendEntries response.
    pub(super) fn from_frame(frame: &Frame) -> Option<InterestNotice> {
        match frame.payload[..] {
            [1] => Some(InterestNotice::Interested),
            [0] => Some(InterestNotice::NotInterested),
            _ => None,
        }
    }
}

/// Asks the follower for notices.
pub(super) fn request_notices<T>(request: &mut Request<T>) {
    request
        .metadata_mut()
        .insert(NOTICES_HEADER, MetadataValue::from_static("1"));
}

/// Whether the leader has asked for notices.
pub(super) fn are_notices_requested<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(NOTICES_HEADER)
}

/// Tracks whether recent requests on this node need the latest commit index. Clones share the
/// state.
#[derive(Clone, Default)]
pub(crate) struct CommitInterest(Arc<Mutex<InterestState>>);

#[derive(Default)]
struct InterestState {
    last_request_at: Option<Instant>,
    /// Wakes the response stream that last sent `NotInterested` to its leader.
    stream_waker: Option<Waker>,
}

impl CommitInterest {
    /// Records a client request, and wakes the response stream so that the leader is notified
    /// immediately.
    pub(crate) fn record_request(&self) {
        let mut state = self.0.lock();
        state.last_request_at = Some(Instant::now());
        if let Some(waker) = state.stream_waker.take() {
            waker.wake();
        }
    }

    /// Whether a request arrived within `INTEREST_TTL`. If not, the next request wakes `waker`.
    fn has_recent_request(&self, waker: &Waker) -> bool {
        let mut state = self.0.lock();
        let is_recent = state
            .last_request_at
            .is_some_and(|at| at.elapsed() < INTEREST_TTL);
        if !is_recent {
            state.stream_waker = Some(waker.clone());
        }
        is_recent
    }

    /// Adds a notice to a follower's responses whenever its interest changes. `Interested` is sent
    /// at once. `NotInterested` is only sent just before a response, so it needs no extra packet.
    pub(super) fn insert_notices(
        self,
        responses: impl Stream<Item = Result<Frame, Status>> + Send,
        has_watches: impl Fn() -> bool + Send,
    ) -> impl Stream<Item = Result<Frame, Status>> + Send {
        let mut responses = Box::pin(responses);
        let mut last_notice = InterestNotice::Interested;
        let mut pending_response = None;

        stream::poll_fn(move |context| {
            if let Some(response) = pending_response.take() {
                return Poll::Ready(Some(response));
            }

            let waker = context.waker();
            let is_interested = || has_watches() || self.has_recent_request(waker);
            if last_notice == InterestNotice::NotInterested && is_interested() {
                last_notice = InterestNotice::Interested;
                return Poll::Ready(Some(Ok(last_notice.to_frame())));
            }

            let response = ready!(responses.poll_next_unpin(context));
            if last_notice == InterestNotice::Interested
                && matches!(response, Some(Ok(_)))
                && !is_interested()
            {
                last_notice = InterestNotice::NotInterested;
                // Send the notice first, and the response at the next poll.
                pending_response = response;
                return Poll::Ready(Some(Ok(last_notice.to_frame())));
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

    use super::{InterestNotice::*, *};
    use crate::format::{self, types::TypeConfig};

    fn shortest_response() -> Result<Frame, Status> {
        let payload = format::encode::<AppendResult<TypeConfig>>(&Ok(None)).unwrap();
        Ok(Frame { payload })
    }

    /// Drains the frames that are ready. `None` stands for a response.
    fn drain_ready(
        frames: &mut (impl Stream<Item = Result<Frame, Status>> + Unpin),
    ) -> Vec<Option<InterestNotice>> {
        let ready = std::iter::from_fn(|| frames.next().now_or_never()?);
        ready
            .map(|frame| InterestNotice::from_frame(&frame.unwrap()))
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn notices_follow_client_requests_and_watches() {
        let commit_interest = CommitInterest::default();
        let is_watched = AtomicBool::new(false);
        let (sender, responses) = mpsc::unbounded();
        let respond = || sender.unbounded_send(shortest_response()).unwrap();
        let has_watches = || is_watched.load(Ordering::Relaxed);
        let mut frames = commit_interest
            .clone()
            .insert_notices(responses, has_watches);
        assert_eq!(drain_ready(&mut frames), []);
        respond();
        respond();
        assert_eq!(drain_ready(&mut frames), [Some(NotInterested), None, None]);

        commit_interest.record_request();
        assert_eq!(drain_ready(&mut frames), [Some(Interested)]);
        respond();
        assert_eq!(drain_ready(&mut frames), [None]);
        tokio::time::advance(INTEREST_TTL).await;
        respond();
        assert_eq!(drain_ready(&mut frames), [Some(NotInterested), None]);

        is_watched.store(true, Ordering::Relaxed);
        respond();
        assert_eq!(drain_ready(&mut frames), [Some(Interested), None]);
        tokio::time::advance(10 * INTEREST_TTL).await;
        respond();
        assert_eq!(drain_ready(&mut frames), [None]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_wakes_a_stream_without_responses() {
        let commit_interest = CommitInterest::default();
        let responses = stream::iter([shortest_response()]).chain(stream::pending());
        let frames = commit_interest.clone().insert_notices(responses, || false);
        // The frames are `NotInterested`, the only response, and `Interested`.
        let sent = tokio::spawn(frames.take(3).collect::<Vec<_>>());
        tokio::time::sleep(INTEREST_TTL).await;

        commit_interest.record_request();
        let sent = tokio::time::timeout(INTEREST_TTL, sent)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(
            InterestNotice::from_frame(sent[2].as_ref().unwrap()),
            Some(Interested)
        );
    }
}
