//! The availability that a member must provide to its clients during an outage.

use std::{ops::Range, time::Duration};

use tokio::time::Instant;

/// The time between two requests of a kind.
pub(super) const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// The TTL of a short lease, which is the minimum.
pub(super) const SHORT_TTL: Duration = Duration::from_secs(2);
/// How many election timeouts a member outside the healthy majority has to notice its fault and end
/// a watch that gets no events.
const WATCH_SILENCE_ELECTION_TIMEOUTS_MAX: u32 = 6;

/// The outcome of one request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub sent_at: Instant,
    /// `None` while the request is pending.
    pub response: Option<SampleResponse>,
}

/// When a response arrived, and whether it was a success.
#[derive(Debug, Clone, Copy)]
pub(super) struct SampleResponse {
    pub received_at: Instant,
    pub is_ok: bool,
}

/// What the clients of one member have seen.
#[derive(Debug, Clone, Default)]
pub(super) struct Observations {
    pub writes: Vec<Sample>,
    pub reads: Vec<Sample>,
    pub has_lost_lease: bool,
    /// When the renewals of the short lease were confirmed, and those of the long one.
    pub short_renewals: Vec<Instant>,
    pub long_renewals: Vec<Instant>,
    /// When the watch last delivered an event.
    pub last_event_at: Option<Instant>,
    pub has_watch_ended: bool,
    /// Whether the watch may stay open without events, as in etcd. That is the case if it was
    /// opened without `hasleader`, and its member has no leader at the end of the outage.
    pub may_watch_be_silent: bool,
    /// Whether the member failed a read at the end of the outage, although it reported itself as
    /// ready both before and after that read.
    pub is_wrongly_ready: bool,
}

impl Observations {
    /// Checks a member of the healthy majority: the time between two successful requests must not
    /// exceed `pause_max`, and its lease and its watch must stay alive.
    pub(super) fn check_serves(
        &self,
        window: Range<Instant>,
        pause_max: Duration,
    ) -> Result<(), String> {
        for (kind, samples) in [("write", &self.writes), ("read", &self.reads)] {
            let pause = longest_pause(samples.iter().filter_map(success_time), &window);
            // Up to one interval passes between the member's recovery and the next request.
            if pause > pause_max + REQUEST_INTERVAL {
                return Err(format!("serves no {kind} for {} ms", pause.as_millis()));
            }
        }

        if self.has_lost_lease {
            return Err("has lost a lease that was being renewed".to_owned());
        }
        self.check_watch_not_silent(window.end - pause_max)
    }

    /// Checks that a member confirms renewals whatever the state of its own disk. Those of a long
    /// lease are written to the log, so they are only expected if the cluster `can_commit`.
    pub(super) fn check_renews(
        &self,
        window: &Range<Instant>,
        can_commit: bool,
    ) -> Result<(), String> {
        let check = |kind, renewals: &[Instant]| {
            let pause = longest_pause(renewals.iter().copied(), window);
            if pause < SHORT_TTL {
                return Ok(());
            }
            let pause_ms = pause.as_millis();
            Err(format!("renews no {kind} lease for {pause_ms} ms"))
        };

        check("short", &self.short_renewals)?;
        if can_commit {
            check("long", &self.long_renewals)?;
        }
        Ok(())
    }

    /// Checks a member outside the healthy majority, which must notice its fault within
    /// `detection_timeout`. Writes and reads are checked separately, because only one of them may
    /// be affected.
    pub(super) fn check_serves_or_rejects(
        &self,
        window: Range<Instant>,
        election_timeout: Duration,
        detection_timeout: Duration,
    ) -> Result<(), String> {
        for (kind, samples) in [("writes", &self.writes), ("reads", &self.reads)] {
            // A prompt error counts too, because the client can then try another member.
            let response_times = samples.iter().filter_map(|sample| {
                let response = sample.response?;
                let is_prompt = response.received_at < sample.sent_at + election_timeout / 2;
                (response.is_ok || is_prompt).then_some(response.received_at)
            });
            let pause = longest_pause(response_times, &window);
            if pause > detection_timeout {
                return Err(format!("lets its {kind} wait for {} ms", pause.as_millis()));
            }
        }

        if self.is_wrongly_ready {
            return Err("is ready, but does not serve".to_owned());
        }
        if self.may_watch_be_silent {
            return Ok(());
        }
        self.check_watch_not_silent(
            window.end - WATCH_SILENCE_ELECTION_TIMEOUTS_MAX * election_timeout,
        )
    }

    /// A watch must have delivered an event at or after `since`, or have ended, which lets its
    /// client try another member.
    fn check_watch_not_silent(&self, since: Instant) -> Result<(), String> {
        if self.has_watch_ended || self.last_event_at >= Some(since) {
            Ok(())
        } else {
            Err("has a silent watch".to_owned())
        }
    }
}

fn success_time(sample: &Sample) -> Option<Instant> {
    let response = sample.response?;
    response.is_ok.then_some(response.received_at)
}

/// The longest time without a response.
fn longest_pause(responses: impl Iterator<Item = Instant>, window: &Range<Instant>) -> Duration {
    let mut times: Vec<Instant> = responses.filter(|time| window.contains(time)).collect();
    times.extend([window.start, window.end]);
    times.sort();
    let pauses = times.windows(2).map(|pair| pair[1] - pair[0]);
    pauses.max().unwrap_or_default()
}
