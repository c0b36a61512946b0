//! Limits how often one place in the code logs a warning or an error, also in libraries. Anybody
//! who can reach a port can cause some of them, such as a failed TLS handshake or login, and must
//! not be able to fill the disk or to bury other lines.
//!
//! Other levels have no limit: `info` is the record of changes, and `debug` must be asked for.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tracing::{Event, Level, Subscriber, callsite::Identifier};
use tracing_subscriber::{Layer, layer::Context};

/// Lines that one place can log within `PERIOD`.
const LINES_MAX: u32 = 20;
const PERIOD: Duration = Duration::from_secs(60);

/// The layer that drops events above the limit.
#[derive(Default)]
pub(super) struct Limit(Mutex<HashMap<Identifier, Period>>);

#[derive(Default)]
struct Period {
    began: Option<Instant>,
    events: u32,
}

/// What to log about an event.
#[derive(Debug, PartialEq, Eq)]
enum Line {
    /// The event, preceded by the number of events of an earlier period that were not logged.
    This {
        left_out: u32,
    },
    /// A notice that the next events are not logged.
    Enough,
    Nothing,
}

impl Period {
    fn count(&mut self, now: Instant) -> Line {
        if self.began.is_some_and(|began| now < began + PERIOD) {
            self.events = self.events.saturating_add(1);
            return match self.events {
                ..=LINES_MAX => Line::This { left_out: 0 },
                events if events == LINES_MAX + 1 => Line::Enough,
                _ => Line::Nothing,
            };
        }
        let left_out = self.events.saturating_sub(LINES_MAX);
        *self = Period {
            began: Some(now),
            events: 1,
        };
        Line::This { left_out }
    }
}

impl<S: Subscriber> Layer<S> for Limit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let site = event.metadata();
        if *site.level() > Level::WARN || site.target() == module_path!() {
            return true;
        }
        let line = self
            .0
            .lock()
            .entry(site.callsite())
            .or_default()
            .count(Instant::now());
        let origin = site.target();
        match line {
            Line::This { left_out: 0 } | Line::Nothing => {}
            Line::This { left_out } => {
                tracing::warn!(origin, left_out, "repeats of the next line were suppressed")
            }
            Line::Enough => {
                tracing::warn!(
                    origin,
                    "a line is repeated too often: it is suppressed for the rest of this minute"
                );
            }
        }
        matches!(line, Line::This { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_counted_and_not_logged() {
        let start = Instant::now();
        let mut period = Period::default();
        let first: Vec<Line> = (0..1000).map(|_| period.count(start)).collect();
        let written = first.iter().filter(|line| **line != Line::Nothing).count();
        assert_eq!(written, 21);
        assert_eq!(first[20], Line::Enough);
        assert_eq!(period.count(start + PERIOD), Line::This { left_out: 980 });
        assert_eq!(
            period.count(start + PERIOD),
            Line::This { left_out: 0 },
            "the next period starts from zero"
        );
    }
}
