//! The availability that a member must provide to its clients during an outage.

use std::{ops::Range, time::Duration};

use tokio::time::Instant;

/// The time between two requests of a kind.
pub(super) const PERIOD: Duration = Duration::from_millis(200);

/// The outcome of one request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub sent: Instant,
    /// When the response arrived, and whether it was a success.
    pub answer: Option<(Instant, bool)>,
}

/// What the clients of one member have seen.
#[derive(Debug, Clone, Default)]
pub(super) struct Seen {
    pub writes: Vec<Sample>,
    pub reads: Vec<Sample>,
    pub has_lost_lease: bool,
    pub last_event: Option<Instant>,
    pub has_watch_ended: bool,
    /// Whether the watch has to stay open, as in etcd: it requires no leader, and its member has
    /// none at the end of the outage.
    pub may_watch_be_silent: bool,
    /// Whether it was ready at the end of the outage, before and after it failed a read.
    pub is_wrongly_ready: bool,
}

impl Seen {
    /// Checks a member of the healthy majority: no pause may exceed `pause_max`.
    pub(super) fn serves(&self, during: Range<Instant>, pause_max: Duration) -> Result<(), String> {
        for (kind, samples) in [("write", &self.writes), ("read", &self.reads)] {
            let pause = longest_pause(samples.iter().filter_map(success), &during);
            // The next request may only be sent a period after the member has begun to serve.
            if pause > pause_max + PERIOD {
                return Err(format!("serves no {kind} for {} ms", pause.as_millis()));
            }
        }
        if self.has_lost_lease {
            return Err("has lost a lease that was being renewed".to_owned());
        }
        self.has_no_silent_watch(during.end - pause_max)
    }

    /// Checks a member outside the healthy majority, which must notice its fault within `noticed`.
    /// Writes are checked separately, because they may be all that fails.
    pub(super) fn serves_or_refuses(
        &self,
        during: Range<Instant>,
        election: Duration,
        noticed: Duration,
    ) -> Result<(), String> {
        let useful = |sample: &Sample| {
            let (at, is_ok) = sample.answer?;
            (is_ok || at < sample.sent + election / 2).then_some(at)
        };
        for (kind, samples) in [("writes", &self.writes), ("reads", &self.reads)] {
            let pause = longest_pause(samples.iter().filter_map(useful), &during);
            if pause > noticed {
                return Err(format!("lets its {kind} wait for {} ms", pause.as_millis()));
            }
        }
        if self.is_wrongly_ready {
            return Err("is ready, but does not serve".to_owned());
        }
        if self.may_watch_be_silent {
            return Ok(());
        }
        self.has_no_silent_watch(during.end - 6 * election)
    }

    fn has_no_silent_watch(&self, since: Instant) -> Result<(), String> {
        if self.has_watch_ended || self.last_event >= Some(since) {
            Ok(())
        } else {
            Err("has a silent watch".to_owned())
        }
    }
}

fn success(sample: &Sample) -> Option<Instant> {
    sample.answer.and_then(|(at, is_ok)| is_ok.then_some(at))
}

/// The longest time without a response.
fn longest_pause(responses: impl Iterator<Item = Instant>, during: &Range<Instant>) -> Duration {
    let mut times: Vec<Instant> = responses.filter(|at| during.contains(at)).collect();
    times.extend([during.start, during.end]);
    times.sort();
    let pauses = times.windows(2).map(|two| two[1] - two[0]);
    pauses.max().unwrap_or_default()
}
