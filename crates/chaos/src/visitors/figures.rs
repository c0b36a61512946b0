//! The figures that sum up what visitors experienced, in a whole run and for each fault.

use std::fmt;
use std::ops::Range;

use serde::Serialize;

use super::checks::names;
use super::history::{SiteHistory, VisitOutcome};

/// The figures of a run. They are displayed as its headline.
#[derive(Debug, Serialize)]
pub(crate) struct Figures {
    confirmed: usize,
    /// `None` if the store could not be read.
    lost: Option<usize>,
    /// `None` if the store could not be read.
    duplicated: Option<usize>,
    #[serde(flatten)]
    overall: Impact,
    /// For each fault, the time from its start to that of the next one.
    pub(crate) faults: Vec<Impact>,
}

/// What visitors noticed in a period.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Impact {
    /// From opening the form to the last page. `None` if there was no visit.
    longest_wait_ms: Option<f64>,
    closed_ms: f64,
    pub(crate) error_pages: usize,
    /// Visitors who saw "Waiting for the store".
    waited_for_store: usize,
    /// Visitors who repeated a request because the connection failed.
    reconnected: usize,
}

impl Figures {
    pub(crate) fn new(history: &SiteHistory, fault_starts_ns: &[u64]) -> Figures {
        let stored = history.stored.as_ref();
        let ends = fault_starts_ns.iter().skip(1).chain([&u64::MAX]);
        let periods = fault_starts_ns.iter().zip(ends);
        Figures {
            confirmed: names::confirmed(&history.visits).len(),
            lost: stored.map(|stored| names::lost(&history.visits, stored).len()),
            duplicated: stored.map(|stored| names::duplicated(stored).len()),
            overall: Impact::during(history, 0..u64::MAX),
            faults: periods
                .map(|(start, end)| Impact::during(history, *start..*end))
                .collect(),
        }
    }
}

impl Impact {
    /// A wait counts in full for every period that it overlaps, because it is not known which fault
    /// caused it.
    fn during(history: &SiteHistory, period: Range<u64>) -> Impact {
        let mut impact = Impact::default();
        for visit in &history.visits {
            if visit.start_ns < period.end && visit.end_ns >= period.start {
                impact.longest_wait_ms =
                    Some(visit.wait_ms().max(impact.longest_wait_ms.unwrap_or(0.0)));
            }
            if period.contains(&visit.end_ns) {
                impact.error_pages +=
                    usize::from(matches!(visit.outcome, VisitOutcome::ErrorPage(_)));
                impact.waited_for_store += usize::from(visit.outage_pages > 0);
                impact.reconnected += usize::from(visit.connection_failures > 0);
            }
        }

        for closure in &history.closures {
            let overlap_ns = closure
                .end
                .min(period.end)
                .saturating_sub(closure.start.max(period.start));
            impact.closed_ms += overlap_ns as f64 / 1e6;
        }
        impact
    }

    pub(crate) fn longest_wait(&self) -> String {
        self.longest_wait_ms
            .map_or_else(|| "unknown".to_owned(), seconds)
    }

    pub(crate) fn closed(&self) -> String {
        seconds(self.closed_ms)
    }

    /// Why visitors had to repeat requests, if they did.
    pub(crate) fn remarks(&self) -> Vec<String> {
        let reasons = [
            (self.waited_for_store, "saw \"Waiting for the store\""),
            (self.reconnected, "reconnected"),
        ];
        let occurred = reasons.into_iter().filter(|(visitors, _)| *visitors > 0);
        occurred
            .map(|(visitors, what)| format!("{} {what}", count(visitors, "visitor")))
            .collect()
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} confirmed, ", count(self.confirmed, "name"))?;
        match self.lost.zip(self.duplicated) {
            Some((lost, duplicated)) => write!(
                f,
                "{} lost, {} duplicated, ",
                grouped(lost),
                grouped(duplicated)
            )?,
            None => write!(f, "not compared with the store, ")?,
        }
        let errors = count(self.overall.error_pages, "error page");
        write!(f, "{errors}; longest wait {}", self.overall.longest_wait())
    }
}

impl fmt::Display for Impact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let errors = count(self.error_pages, "error page");
        write!(
            f,
            "longest wait {}, site closed for {}, {errors}",
            self.longest_wait(),
            self.closed()
        )?;
        self.remarks()
            .iter()
            .try_for_each(|remark| write!(f, "; {remark}"))
    }
}

/// Rounds up, so that a short time is not shown as none.
fn seconds(ms: f64) -> String {
    format!("{:.1} s", (ms / 100.0).ceil() / 10.0)
}

/// `1 name` or `1,204 names`.
fn count(number: usize, noun: &str) -> String {
    format!(
        "{} {noun}{}",
        grouped(number),
        if number == 1 { "" } else { "s" }
    )
}

fn grouped(number: usize) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1_000), number % 1_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::visitors::history::Visit;

    const MS: u64 = 1_000_000;

    #[test]
    fn waits_and_closures_are_assigned_to_their_faults() {
        let visits = (0..1_204).map(|number| Visit {
            name: number.to_string(),
            start_ns: number * MS,
            end_ns: (number + if number == 900 { 400 } else { 20 }) * MS,
            connection_failures: u32::from(number == 900),
            outage_pages: 0,
            outcome: VisitOutcome::Confirmed(String::new()),
        });
        let history = SiteHistory {
            visits: visits.collect(),
            closures: vec![900 * MS..1_000 * MS, 1_100 * MS..1_200 * MS],
            ..SiteHistory::default()
        };

        let figures = Figures::new(&history, &[100 * MS, 800 * MS]);
        assert_eq!(
            figures.to_string(),
            "1,204 names confirmed, not compared with the store, 0 error pages; longest wait 0.4 s"
        );
        assert_eq!(
            figures.faults[0].to_string(),
            "longest wait 0.1 s, site closed for 0.0 s, 0 error pages"
        );
        assert_eq!(
            figures.faults[1].to_string(),
            "longest wait 0.4 s, site closed for 0.2 s, 0 error pages; 1 visitor reconnected"
        );
    }
}
