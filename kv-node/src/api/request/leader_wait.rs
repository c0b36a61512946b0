//! How long a request waits at a member that has no leader, or cannot reach it. A program that survives an outage on etcd has to survive
//! it here, and a client with several endpoints should reach a healthy member quickly.
//!
//! - etcd holds a request for its request timeout and two election timeouts. Most of its clients do not try again, so they wait as long here.
//! - etcd's Go client tries its endpoints in turn, up to 100 times, with pauses of 25 ms at most. Refusals that come at once would use up
//!   those attempts in seconds. So each attempt waits for a share of the time that the call has left.
//! - Our own client library repeats a call until its deadline, and the REST API has no counterpart in etcd. Neither waits here.

use std::time::Duration;

use http::HeaderMap;
use tokio::time::Instant;

use super::client::Client;
use crate::api::large_responses::admission::time_left;

/// An attempt of the Go client waits for this fraction of the time left. Its attempts then last for a deadline of several minutes.
const GO_SHARE: u32 = 12;
/// Programs choose timeouts of whole seconds, so a call that has used less than this of a second is probably a first attempt. That one is
/// refused at once, because the next endpoint may be healthy. A wrong guess costs an attempt, or one wait.
const FIRST_ATTEMPT_WITHIN: Duration = Duration::from_millis(50);
/// With less time left, the Go client is not asked to repeat a write. It then reports the cause, and that nothing was executed.
const GO_REPEAT_MIN: Duration = Duration::from_millis(250);

/// The client of a request, and its deadline.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct LeaderWait {
    client: Client,
    /// When the request arrived, and the time that its client had left then.
    timeout: Option<(Instant, Duration)>,
}

impl LeaderWait {
    pub(in crate::api) fn new(client: Client, headers: &HeaderMap) -> LeaderWait {
        LeaderWait {
            client,
            timeout: time_left(headers).map(|left| (Instant::now(), left)),
        }
    }

    /// The deadline until which an operation that started at `began` waits for a leader. `longest` is how
    /// long etcd would wait.
    pub(in crate::api) fn until(self, began: Instant, longest: Duration) -> Instant {
        let (from, wait) = match (self.client, self.timeout) {
            (Client::Quorate | Client::Http, _) => (began, Duration::ZERO),
            (Client::EtcdGo | Client::Grpc, None) => (began, longest),
            (Client::EtcdGo, Some((arrived, left))) if is_first_attempt(left) => (arrived, Duration::ZERO),
            (Client::EtcdGo, Some((arrived, left))) => (arrived, left / GO_SHARE),
            // The rest of the time is for the refusal, which tells the client that nothing was executed.
            (Client::Grpc, Some((arrived, left))) => (arrived, left - left / 10),
        };
        from + wait.min(longest + (began - from))
    }

    /// etcd ends a watch that requires a leader after three to five election timeouts without one, and its clients do not resume it. Streams
    /// end after three here, so those clients get two more.
    pub(in crate::api) fn watch_grace(self, election: Duration) -> Duration {
        match self.client {
            Client::EtcdGo | Client::Grpc => 2 * election,
            Client::Quorate | Client::Http => Duration::ZERO,
        }
    }

    /// Whether the client would repeat a refused write in time, if it is told to.
    pub(in crate::api) fn can_repeat_write(self, now: Instant) -> bool {
        let has_time =
            |(arrived, left): (Instant, Duration)| left.saturating_sub(now - arrived) >= GO_REPEAT_MIN;
        self.client == Client::EtcdGo && self.timeout.is_none_or(has_time)
    }
}

fn is_first_attempt(left: Duration) -> bool {
    let fraction = Duration::new(0, left.subsec_nanos());
    fraction.is_zero() || fraction + FIRST_ATTEMPT_WITHIN > Duration::from_secs(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: Duration = Duration::from_secs(7);

    fn wait(client: Client, left: Option<Duration>) -> Duration {
        let now = Instant::now();
        let timeout = left.map(|left| (now, left));
        LeaderWait { client, timeout }.until(now, LONGEST) - now
    }

    #[test]
    fn each_kind_of_client_waits_for_its_own_time() {
        for (client, left_ms, expected_ms) in [
            (Client::Quorate, Some(60_000), 0),
            (Client::Http, None, 0),
            (Client::Grpc, None, 7_000),
            (Client::Grpc, Some(60_000), 7_000),
            (Client::Grpc, Some(2_000), 1_800),
            (Client::EtcdGo, None, 7_000),
            (Client::EtcdGo, Some(60_000), 0),
            (Client::EtcdGo, Some(59_990), 0),
            (Client::EtcdGo, Some(1_200), 100),
            (Client::EtcdGo, Some(600_500), 7_000),
        ] {
            let waited = wait(client, left_ms.map(Duration::from_millis));
            assert_eq!(waited.as_millis(), expected_ms, "{client:?} {left_ms:?}");
        }
    }

    /// The client pauses for 25 ms after each quorum of its endpoints, so at least after every third attempt with up to five.
    #[test]
    fn the_attempts_of_the_go_client_last_until_its_deadline() {
        for seconds in 1..=180 {
            let mut left = Duration::from_secs(seconds);
            for attempt in 1..=100 {
                let pause = Duration::from_millis(if attempt % 3 == 0 { 26 } else { 1 });
                left = left.saturating_sub(wait(Client::EtcdGo, Some(left)) + pause);
            }
            assert!(
                left * 100 <= Duration::from_secs(seconds),
                "{left:?} of {seconds} s are left"
            );
        }
    }
}
