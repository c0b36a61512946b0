//! Decides how long a renewal may wait for others, with which it then shares a call to the leader and a round of heartbeats.
//!
//! Renewals trickle in, and those messages cost several times as much as the renewal itself. Most clients renew on a timer,
//! seconds before the deadline, and do not notice a short wait. But one that renews many leases one after the other would
//! fall behind and lose them. So a renewal waits only if its stream has shown that it is not of that kind.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

/// The longest time for which a renewal waits for others.
const PATIENCE: Duration = Duration::from_millis(50);
/// A stream that was silent for this long is in no hurry.
const SILENCE: Duration = Duration::from_millis(400);
/// One of this many renewals waits in any case. Otherwise responses might always be too quick for requests to overlap.
const PROBE_EVERY: u64 = 256;

/// What is known about the client of one stream of renewals.
#[derive(Default)]
pub(crate) struct Patience {
    requests: u64,
    last: Option<Instant>,
    /// Has a clone for each unanswered renewal.
    unanswered: Arc<()>,
    /// Whether the client has ever sent a request without waiting for the previous response.
    overlaps: bool,
}

/// Held until a renewal is answered.
pub(crate) struct Turn {
    /// Until when the renewal may wait for others.
    pub(crate) until: Instant,
    _unanswered: Arc<()>,
}

impl Patience {
    /// Notes a request that arrives at `now`.
    pub(crate) fn next(&mut self, now: Instant) -> Turn {
        self.requests += 1;
        self.overlaps |= Arc::strong_count(&self.unanswered) > 1;
        let was_silent = self.last.replace(now).is_some_and(|last| now - last >= SILENCE);
        let waits = self.overlaps || was_silent || self.requests.is_multiple_of(PROBE_EVERY);
        Turn {
            until: if waits { now + PATIENCE } else { now },
            _unanswered: self.unanswered.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 1,000 renewals wait, if they are sent at an interval. `in_turn`: not before the previous response.
    fn waiting(interval_ms: u64, in_turn: bool) -> usize {
        let (mut patience, mut now) = (Patience::default(), Instant::now());
        let (mut unanswered, mut waited) = (Vec::<Turn>::new(), 0);
        for _ in 0..1000 {
            unanswered.retain(|turn| turn.until > now);
            let turn = patience.next(now);
            waited += usize::from(turn.until > now);
            now = if in_turn { turn.until } else { now } + Duration::from_millis(interval_ms);
            unanswered.push(turn);
        }
        waited
    }

    #[test]
    fn only_clients_that_do_not_wait_for_responses_are_kept_waiting() {
        assert_eq!(waiting(1, true), 3, "only the probes");
        assert_eq!(waiting(10, false), 1000 - 255, "all from the first probe on");
        assert_eq!(waiting(3000, true), 999, "all but the first");
    }
}
