//! Delays a follower's duplicate acknowledgements, to send them with its next response.
//!
//! If no other write follows, the leader announces the commit of a write in a request without
//! entries. The follower's response repeats its previous one. The leader does not wait for it, but
//! it would cost a packet and wake the leader once more. The network may delay any response, so
//! delaying this one is safe, even if the leader runs an earlier release.

use std::{
    collections::VecDeque,
    task::{Poll, ready},
    time::Duration,
};

use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::raft::AppendResult;
use tokio::time::{Instant, sleep};

use crate::format::types::TypeConfig;

/// Maximum delay of a duplicate acknowledgement.
///
/// Under load, the next write arrives within this delay, and its response carries the duplicate.
const ACK_DELAY_MAX: Duration = Duration::from_millis(50);

/// Yields all responses in order. A duplicate acknowledgement is delayed until the next different
/// response, or for at most [`ACK_DELAY_MAX`].
pub(super) fn delay_duplicate_acks<E: Send>(
    responses: impl Stream<Item = Result<AppendResult<TypeConfig>, E>> + Send,
) -> impl Stream<Item = Result<AppendResult<TypeConfig>, E>> + Send {
    let mut responses = Box::pin(responses.fuse());
    let mut delay_timer = Box::pin(sleep(ACK_DELAY_MAX));
    let mut pending = VecDeque::new();
    let mut last_acked = None;
    // While this is true, responses pass without delay, so that they share a packet. It is reset
    // when no further response is ready.
    let mut is_flushing = false;

    stream::poll_fn(move |context| {
        loop {
            if is_flushing && let Some(response) = pending.pop_front() {
                return Poll::Ready(Some(response));
            }

            match responses.poll_next_unpin(context) {
                Poll::Ready(Some(response)) => {
                    let acked = match &response {
                        Ok(Ok(log_id)) => *log_id,
                        Ok(Err(_)) | Err(_) => None,
                    };
                    // Only a repeated acknowledgement of an entry may wait, not an error or a
                    // conflict.
                    let is_duplicate = acked.is_some() && acked == last_acked;
                    is_flushing |= !is_duplicate;
                    last_acked = acked;

                    // The delay starts with the first acknowledgement that is held back.
                    if !is_flushing && pending.is_empty() {
                        delay_timer.as_mut().reset(Instant::now() + ACK_DELAY_MAX);
                    }
                    pending.push_back(response);
                }
                Poll::Ready(None) => return Poll::Ready(pending.pop_front()),
                Poll::Pending => {
                    is_flushing = false;
                    if pending.is_empty() {
                        return Poll::Pending;
                    }
                    ready!(delay_timer.poll_unpin(context));
                    is_flushing = true;
                }
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc;
    use openraft::raft::AppendError;

    use super::*;
    use crate::format::types::LogId;

    type Response = Result<AppendResult<TypeConfig>, ()>;

    fn ack(index: u64) -> Response {
        Ok(Ok(Some(LogId::new_term_index(1, index))))
    }

    fn drain_ready(responses: &mut (impl Stream<Item = Response> + Unpin)) -> Vec<Response> {
        std::iter::from_fn(|| responses.next().now_or_never()?).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn duplicate_ack_waits_for_a_different_response() {
        let (sender, responses) = mpsc::unbounded();
        let mut responses = delay_duplicate_acks(responses);
        let conflict = Ok(Err(AppendError::Conflict {
            log_id: LogId::new_term_index(1, 9),
            hint: None,
        }));
        // The responses that become ready, and how many responses are sent as a result.
        let steps = [
            (vec![ack(1)], 1),
            (vec![ack(1)], 0),
            (vec![ack(1)], 0),
            (vec![ack(2)], 3),
            (vec![ack(3), ack(3)], 2),
            (vec![ack(3)], 0),
            (vec![conflict], 2),
            (vec![Err(())], 1),
        ];

        let mut produced = Vec::new();
        let mut sent = Vec::new();
        for (ready, count) in steps {
            for response in ready {
                produced.push(response.clone());
                sender.unbounded_send(response).unwrap();
            }
            let packet = drain_ready(&mut responses);
            assert_eq!(packet.len(), count, "after {produced:?}");
            sent.extend(packet);
        }

        assert_eq!(sent, produced);
    }

    #[tokio::test(start_paused = true)]
    async fn duplicate_ack_is_sent_after_the_delay_or_when_the_stream_ends() {
        let (sender, responses) = mpsc::unbounded();
        let mut responses = delay_duplicate_acks(responses);

        let started_at = Instant::now();
        for _ in 0..2 {
            sender.unbounded_send(ack(1)).unwrap();
            assert_eq!(responses.next().await, Some(ack(1)));
            assert!(drain_ready(&mut responses).is_empty());
        }
        assert_eq!(started_at.elapsed(), ACK_DELAY_MAX);

        sender.unbounded_send(ack(1)).unwrap();
        drop(sender);
        assert_eq!(drain_ready(&mut responses), [ack(1)]);
        assert_eq!(responses.next().await, None);
    }
}
