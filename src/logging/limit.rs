//! Limits how often each call site, including those in libraries, logs a warning or an error. Any
//! client can cause some of them, such as a failed TLS handshake or login, and must not be able to
//! fill the disk or to hide other lines.
//!
//! Other levels have no limit: `info` is the record of changes, and `debug` is off by default.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tracing::{Event, Level, Subscriber, callsite::Identifier};
use tracing_subscriber::{Layer, layer::Context};

/// Lines that one call site can log within `PERIOD`.
const LINES_MAX: u32 = 20;
const PERIOD: Duration = Duration::from_secs(60);

/// The layer that drops events above the limit.
#[derive(Default)]
pub(super) struct RateLimitLayer {
    counters_by_call_site: Mutex<HashMap<Identifier, PeriodCounter>>,
}

/// Counts the events of one call site within the current period.
#[derive(Default)]
struct PeriodCounter {
    started_at: Option<Instant>,
    events: u32,
}

/// What to log about an event.
#[derive(Debug, PartialEq, Eq)]
enum LogDecision {
    /// The event, preceded by the number of events of an earlier period that were not logged.
    Emit {
        suppressed: u32,
    },
    /// A notice that the next events are not logged.
    StartSuppressing,
    Suppress,
}

impl PeriodCounter {
    fn record_event(&mut self, now: Instant) -> LogDecision {
        if self
            .started_at
            .is_some_and(|started_at| now < started_at + PERIOD)
        {
            self.events = self.events.saturating_add(1);
            return match self.events {
                ..=LINES_MAX => LogDecision::Emit { suppressed: 0 },
                events if events == LINES_MAX + 1 => LogDecision::StartSuppressing,
                _ => LogDecision::Suppress,
            };
        }

        let suppressed = self.events.saturating_sub(LINES_MAX);
        *self = PeriodCounter {
            started_at: Some(now),
            events: 1,
        };
        LogDecision::Emit { suppressed }
    }
}

impl<S: Subscriber> Layer<S> for RateLimitLayer {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        // In `tracing`, more verbose levels are greater. This module's own notices are exempt too.
        if *metadata.level() > Level::WARN || metadata.target() == module_path!() {
            return true;
        }

        let decision = self
            .counters_by_call_site
            .lock()
            .entry(metadata.callsite())
            .or_default()
            .record_event(Instant::now());

        let origin = metadata.target();
        match decision {
            LogDecision::Emit { suppressed: 0 } | LogDecision::Suppress => {}
            LogDecision::Emit { suppressed } => {
                tracing::warn!(
                    origin,
                    left_out = suppressed,
                    "repeats of the next line were suppressed"
                )
            }
            LogDecision::StartSuppressing => {
                tracing::warn!(
                    origin,
                    "a line is repeated too often: it is suppressed for the rest of this minute"
                );
            }
        }

        matches!(decision, LogDecision::Emit { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_counted_and_not_logged() {
        let start = Instant::now();
        let mut counter = PeriodCounter::default();

        let decisions: Vec<LogDecision> = (0..1000).map(|_| counter.record_event(start)).collect();
        let written = decisions
            .iter()
            .filter(|decision| **decision != LogDecision::Suppress)
            .count();
        // `LINES_MAX` events are logged, followed by one notice.
        assert_eq!(written, 21);
        assert_eq!(decisions[20], LogDecision::StartSuppressing);

        assert_eq!(
            counter.record_event(start + PERIOD),
            LogDecision::Emit { suppressed: 980 }
        );
        assert_eq!(
            counter.record_event(start + PERIOD),
            LogDecision::Emit { suppressed: 0 },
            "the next period starts from zero"
        );
    }
}
