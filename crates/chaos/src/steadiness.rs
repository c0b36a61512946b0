//! Measures the performance and stability of a cluster on a busy machine, for comparison with
//! another one.

use std::fmt;

use quorate_checkers::history::Record;
use serde::Serialize;

use crate::cluster::metrics::Elections;
use crate::fault::Injected;
use crate::gaps::{self, Gap};

/// Measurements while the machine was busy.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Steadiness {
    /// The name of the software.
    pub(crate) of: String,
    /// How long the machine was busy, in seconds.
    pub(crate) seconds: f64,
    /// Elections, although no node failed.
    #[serde(flatten)]
    pub(crate) elections: Elections,
    /// The longest time without an acknowledged write, in milliseconds; `None` if no write was
    /// acknowledged.
    pub(crate) longest_gap_ms: Option<f64>,
    /// Acknowledged writes per second.
    pub(crate) writes_per_s: f64,
    /// Median latency of acknowledged writes, in milliseconds.
    pub(crate) write_p50_ms: f64,
    /// 99th percentile of the latency, in milliseconds.
    pub(crate) write_p99_ms: f64,
}

impl Steadiness {
    /// The measurements of a run; `None` if the run did not keep the machine busy.
    pub(crate) fn of(whose: &str, faults: &[Injected], history: &[Record]) -> Option<Steadiness> {
        let (fault, elections) = faults
            .iter()
            .find_map(|fault| Some((fault, fault.elections?)))?;
        let from_ns = fault.start_ns;
        let to_ns = fault.end_ns;
        let mut took: Vec<f64> = gaps::acknowledged_writes(history)
            .filter(|write| (from_ns..to_ns).contains(&write.end_ns))
            .map(|write| (write.end_ns - write.start_ns) as f64 / 1e6)
            .collect();
        took.sort_by(f64::total_cmp);
        let seconds = (to_ns - from_ns) as f64 / 1e9;
        Some(Steadiness {
            of: whose.to_owned(),
            seconds,
            elections,
            longest_gap_ms: gaps::longest(&gaps::acknowledgements(history), from_ns, to_ns)
                .map(Gap::ms),
            writes_per_s: took.len() as f64 / seconds,
            write_p50_ms: percentile(&took, 50),
            write_p99_ms: percentile(&took, 99),
        })
    }
}

/// A percentile of sorted values; 0 if there are none.
fn percentile(sorted: &[f64], percent: usize) -> f64 {
    let place = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(place).copied().unwrap_or(0.0)
}

/// The measurements in one line.
impl fmt::Display for Steadiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gap = self
            .longest_gap_ms
            .map_or_else(|| "no write at all".to_owned(), |ms| format!("{ms:.0} ms"));
        write!(
            f,
            "{}, on a busy machine for {:.0} s: {}, longest time without a write: {gap}, \
             {:.0} writes/s, p50 {:.0} ms, p99 {:.0} ms",
            self.of,
            self.seconds,
            self.elections,
            self.writes_per_s,
            self.write_p50_ms,
            self.write_p99_ms,
        )
    }
}

#[cfg(test)]
mod tests {
    use quorate_checkers::history::{Answer, Outcome, Reply, Request};

    use super::*;
    use crate::fault::{Fault, FaultKind};

    const MS: u64 = 1_000_000;

    fn write(start_ms: u64, took_ms: u64) -> Record {
        Record {
            client: 1,
            endpoint: "any".to_owned(),
            start_ns: start_ms * MS,
            end_ns: (start_ms + took_ms) * MS,
            request: Request::Put {
                key: "k".to_owned(),
                value: "v".to_owned(),
                lease: None,
            },
            outcome: Outcome::Ok(Answer {
                revision: 1,
                reply: Reply::Put,
            }),
        }
    }

    #[test]
    fn only_the_busy_time_counts() {
        let elections = Elections {
            leader_changes: 1,
            terms: 2,
        };
        let mut fault = Injected {
            fault: Fault {
                what: FaultKind::Busy {
                    spinning: 4,
                    writing: 2,
                },
                hold_ms: 1_000,
            },
            words: String::new(),
            start_ns: 1_000 * MS,
            end_ns: 2_000 * MS,
            elections: Some(elections),
            diagnosis: Vec::new(),
        };
        let history = [
            write(900, 50),
            write(1_100, 10),
            write(1_200, 20),
            write(1_600, 30),
            write(2_500, 500),
        ];
        let of =
            |fault: &Injected| Steadiness::of("a cluster", std::slice::from_ref(fault), &history);
        let found = of(&fault).unwrap();
        assert_eq!(found.elections, elections);
        assert_eq!(found.longest_gap_ms, Some(410.0));
        assert_eq!(
            (found.writes_per_s, found.write_p50_ms, found.write_p99_ms),
            (3.0, 20.0, 30.0)
        );
        fault.elections = None;
        assert_eq!(of(&fault), None);
    }
}
