//! Delays a follower's duplicate acknowledgements, to send them with its next response.
//!
//! After an isolated write, the leader tells its followers in a request without entries that the
//! write is committed. The response to that repeats the previous one, and the leader does not wait
//! for it, but it would cost a packet and wake the leader once more. The network may delay any
//! response, so holding it back is safe, also with a leader of an earlier release.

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
/// Longer than the interval of the election timer: tokio wakes its thread for a timer that ends
/// before all others.
const HOLD_MAX: Duration = Duration::from_millis(50);

/// Yields all responses in order. A duplicate acknowledgement is delayed until the next different
/// response, or for at most [`HOLD_MAX`].
pub(super) fn held_back<E: Send>(
    responses: impl Stream<Item = Result<AppendResult<TypeConfig>, E>> + Send,
) -> impl Stream<Item = Result<AppendResult<TypeConfig>, E>> + Send {
    let mut responses = Box::pin(responses.fuse());
    let mut due = Box::pin(sleep(HOLD_MAX));
    let mut waiting = VecDeque::new();
    let mut last = None;
    // Whether a packet is being filled, which ends when nothing more is ready.
    let mut is_sending = false;
    stream::poll_fn(move |context| {
        loop {
            if is_sending && let Some(response) = waiting.pop_front() {
                return Poll::Ready(Some(response));
            }
            match responses.poll_next_unpin(context) {
                Poll::Ready(Some(response)) => {
                    let confirmed = response
                        .as_ref()
                        .ok()
                        .and_then(|result| *result.as_ref().ok()?);
                    is_sending |= confirmed.is_none() || confirmed != last;
                    last = confirmed;
                    if !is_sending && waiting.is_empty() {
                        due.as_mut().reset(Instant::now() + HOLD_MAX);
                    }
                    waiting.push_back(response);
                }
                Poll::Ready(None) => return Poll::Ready(waiting.pop_front()),
                Poll::Pending => {
                    is_sending = false;
                    if waiting.is_empty() {
                        return Poll::Pending;
                    }
                    ready!(due.poll_unpin(context));
                    is_sending = true;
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

    fn confirmed(index: u64) -> Response {
        Ok(Ok(Some(LogId::new_term_index(1, index))))
    }

    fn packet(responses: &mut (impl Stream<Item = Response> + Unpin)) -> Vec<Response> {
        std::iter::from_fn(|| responses.next().now_or_never()?).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_response_waits_for_another_one() {
        let (sender, responses) = mpsc::unbounded();
        let mut responses = held_back(responses);
        let conflict = Ok(Err(AppendError::Conflict {
            log_id: LogId::new_term_index(1, 9),
            hint: None,
        }));
        let steps = [
            (vec![confirmed(1)], 1),
            (vec![confirmed(1)], 0),
            (vec![confirmed(1)], 0),
            (vec![confirmed(2)], 3),
            (vec![confirmed(3), confirmed(3)], 2),
            (vec![confirmed(3)], 0),
            (vec![conflict], 2),
            (vec![Err(())], 1),
        ];
        let mut given = Vec::new();
        let mut sent = Vec::new();
        for (ready, count) in steps {
            for response in ready {
                given.push(response.clone());
                sender.unbounded_send(response).unwrap();
            }
            let packet = packet(&mut responses);
            assert_eq!(packet.len(), count, "after {given:?}");
            sent.extend(packet);
        }
        assert_eq!(sent, given);
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_response_is_sent_after_a_while_or_at_the_end() {
        let (sender, responses) = mpsc::unbounded();
        let mut responses = held_back(responses);
        let began = Instant::now();
        for _ in 0..2 {
            sender.unbounded_send(confirmed(1)).unwrap();
            assert_eq!(responses.next().await, Some(confirmed(1)));
            assert!(packet(&mut responses).is_empty());
        }
        assert_eq!(began.elapsed(), HOLD_MAX);
        sender.unbounded_send(confirmed(1)).unwrap();
        drop(sender);
        assert_eq!(packet(&mut responses), [confirmed(1)]);
        assert_eq!(responses.next().await, None);
    }
}
