//! The statistics that sum up what visitors experienced, in a whole run and for each fault.
//!
//! Visitors are simulated users who register names in the web app's form.

use std::fmt;
use std::ops::Range;

use serde::Serialize;

use super::checks::names;
use super::history::{SiteHistory, VisitOutcome};

/// The statistics of a run. `Display` formats them as the first line of its report.
#[derive(Debug, Serialize)]
pub(crate) struct VisitorStats {
    /// The number of names whose registration the web app confirmed.
    confirmed: usize,
    /// Confirmed names that are missing from the store. `None` if it could not be read.
    lost: Option<usize>,
    /// Names that were stored more than once. `None` if the store could not be read.
    duplicated: Option<usize>,
    #[serde(flatten)]
    overall: VisitorImpact,
    /// What visitors noticed of each fault, from its start to that of the next one.
    pub(crate) faults: Vec<VisitorImpact>,
}

/// What visitors noticed in a period.
#[derive(Debug, Default, Serialize)]
pub(crate) struct VisitorImpact {
    /// From opening the form to the last page. `None` if there was no visit.
    longest_wait_ms: Option<f64>,
    /// The downtime: how long connections failed or the balancer had no web app.
    closed_ms: f64,
    pub(crate) error_pages: usize,
    /// Visitors who saw "Waiting for the store".
    waited_for_store: usize,
    /// Visitors who repeated a request because the connection failed.
    reconnected: usize,
}

impl VisitorStats {
    pub(crate) fn new(history: &SiteHistory, fault_starts_ns: &[u64]) -> VisitorStats {
        let stored = history.stored.as_ref();
        let ends = fault_starts_ns.iter().skip(1).chain([&u64::MAX]);
        let periods = fault_starts_ns.iter().zip(ends);

        VisitorStats {
            confirmed: names::confirmed_names(&history.visits).len(),
            lost: stored.map(|stored| names::find_lost(&history.visits, stored).len()),
            duplicated: stored.map(|stored| names::find_duplicated(stored).len()),
            overall: VisitorImpact::for_period(history, 0..u64::MAX),
            faults: periods
                .map(|(start, end)| VisitorImpact::for_period(history, *start..*end))
                .collect(),
        }
    }
}

impl VisitorImpact {
    /// A wait counts in full for every period that it overlaps, because it is not known which fault
    /// caused it.
    fn for_period(history: &SiteHistory, period: Range<u64>) -> VisitorImpact {
        let mut impact = VisitorImpact::default();
        for visit in &history.visits {
            if visit.start_ns < period.end && visit.end_ns >= period.start {
                impact.longest_wait_ms =
                    Some(visit.wait_ms().max(impact.longest_wait_ms.unwrap_or(0.0)));
            }

            if period.contains(&visit.end_ns) {
                if matches!(visit.outcome, VisitOutcome::ErrorPage(_)) {
                    impact.error_pages += 1;
                }
                if visit.outage_pages > 0 {
                    impact.waited_for_store += 1;
                }
                if visit.connection_failures > 0 {
                    impact.reconnected += 1;
                }
            }
        }

        for outage in &history.outages {
            let overlap_ns = outage
                .end
                .min(period.end)
                .saturating_sub(outage.start.max(period.start));
            impact.closed_ms += overlap_ns as f64 / 1e6;
        }
        impact
    }

    pub(crate) fn format_longest_wait(&self) -> String {
        self.longest_wait_ms
            .map_or_else(|| "unknown".to_owned(), format_seconds)
    }

    pub(crate) fn format_downtime(&self) -> String {
        format_seconds(self.closed_ms)
    }

    /// Why visitors had to repeat requests, if they did.
    pub(crate) fn describe_retries(&self) -> Vec<String> {
        let reasons = [
            (self.waited_for_store, "saw \"Waiting for the store\""),
            (self.reconnected, "reconnected"),
        ];
        let occurred = reasons.into_iter().filter(|(visitors, _)| *visitors > 0);
        occurred
            .map(|(visitors, reason)| format!("{} {reason}", format_count(visitors, "visitor")))
            .collect()
    }
}

impl fmt::Display for VisitorStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} confirmed, ", format_count(self.confirmed, "name"))?;
        match self.lost.zip(self.duplicated) {
            Some((lost, duplicated)) => write!(
                f,
                "{} lost, {} duplicated, ",
                format_thousands(lost),
                format_thousands(duplicated)
            )?,
            None => write!(f, "not compared with the store, ")?,
        }

        let errors = format_count(self.overall.error_pages, "error page");
        write!(
            f,
            "{errors}; longest wait {}",
            self.overall.format_longest_wait()
        )
    }
}

impl fmt::Display for VisitorImpact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let errors = format_count(self.error_pages, "error page");
        write!(
            f,
            "longest wait {}, site closed for {}, {errors}",
            self.format_longest_wait(),
            self.format_downtime()
        )?;
        self.describe_retries()
            .iter()
            .try_for_each(|remark| write!(f, "; {remark}"))
    }
}

/// Rounds up to a tenth of a second, so that a short time is not shown as zero.
fn format_seconds(ms: f64) -> String {
    format!("{:.1} s", (ms / 100.0).ceil() / 10.0)
}

/// `1 name` or `1,204 names`.
fn format_count(number: usize, noun: &str) -> String {
    format!(
        "{} {noun}{}",
        format_thousands(number),
        if number == 1 { "" } else { "s" }
    )
}

fn format_thousands(number: usize) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", format_thousands(number / 1_000), number % 1_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::visitors::history::Visit;

    const NS_PER_MS: u64 = 1_000_000;

    #[test]
    fn waits_and_outages_are_assigned_to_their_faults() {
        // A visit starts every millisecond and takes 20 ms, except for the one at 900 ms, which
        // reconnects and takes 400 ms. It and both outages fall into the second fault.
        let visits = (0..1_204).map(|number| Visit {
            name: number.to_string(),
            start_ns: number * NS_PER_MS,
            end_ns: (number + if number == 900 { 400 } else { 20 }) * NS_PER_MS,
            connection_failures: u32::from(number == 900),
            outage_pages: 0,
            outcome: VisitOutcome::Confirmed(String::new()),
        });
        let history = SiteHistory {
            visits: visits.collect(),
            outages: vec![
                900 * NS_PER_MS..1_000 * NS_PER_MS,
                1_100 * NS_PER_MS..1_200 * NS_PER_MS,
            ],
            ..SiteHistory::default()
        };

        let fault_starts_ns = [100 * NS_PER_MS, 800 * NS_PER_MS];
        let stats = VisitorStats::new(&history, &fault_starts_ns);
        assert_eq!(
            stats.to_string(),
            "1,204 names confirmed, not compared with the store, 0 error pages; longest wait 0.4 s"
        );
        assert_eq!(
            stats.faults[0].to_string(),
            "longest wait 0.1 s, site closed for 0.0 s, 0 error pages"
        );
        assert_eq!(
            stats.faults[1].to_string(),
            "longest wait 0.4 s, site closed for 0.2 s, 0 error pages; 1 visitor reconnected"
        );
    }
}
