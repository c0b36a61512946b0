//! Measures the performance and stability of a cluster on a busy machine, so that Quorate can be
//! compared with etcd.

use std::fmt;

use quorate_checkers::history::Record;
use serde::Serialize;

use crate::cluster::metrics::ElectionCounts;
use crate::fault::InjectedFault;
use crate::gaps::{self, WriteGap};

/// Measurements while the machine was busy.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct StabilityStats {
    /// The name of the software.
    #[serde(rename = "of")]
    pub(crate) software: String,
    /// How long the machine was busy, in seconds.
    pub(crate) seconds: f64,
    /// The elections in that time. Ideally there are none, because no node has failed.
    #[serde(flatten)]
    pub(crate) elections: ElectionCounts,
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

impl StabilityStats {
    /// The measurements of a run; `None` if the run did not keep the machine busy.
    pub(crate) fn from_run(
        software: &str,
        faults: &[InjectedFault],
        history: &[Record],
    ) -> Option<StabilityStats> {
        // Elections are counted only during the fault that keeps the machine busy.
        let (fault, elections) = faults
            .iter()
            .find_map(|fault| Some((fault, fault.elections?)))?;
        let from_ns = fault.start_ns;
        let to_ns = fault.end_ns;

        let mut latencies_ms: Vec<f64> = gaps::acknowledged_writes(history)
            .filter(|write| (from_ns..to_ns).contains(&write.end_ns))
            .map(|write| (write.end_ns - write.start_ns) as f64 / 1e6)
            .collect();
        latencies_ms.sort_by(f64::total_cmp);

        let seconds = (to_ns - from_ns) as f64 / 1e9;
        Some(StabilityStats {
            software: software.to_owned(),
            seconds,
            elections,
            longest_gap_ms: gaps::longest_in_period(
                &gaps::acknowledgement_times(history),
                from_ns,
                to_ns,
            )
            .map(WriteGap::duration_ms),
            writes_per_s: latencies_ms.len() as f64 / seconds,
            write_p50_ms: percentile(&latencies_ms, 50),
            write_p99_ms: percentile(&latencies_ms, 99),
        })
    }
}

/// A percentile of sorted values, by the nearest-rank method; 0 if there are none.
fn percentile(sorted: &[f64], percent: usize) -> f64 {
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(index).copied().unwrap_or(0.0)
}

/// The measurements in one line.
impl fmt::Display for StabilityStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gap = self
            .longest_gap_ms
            .map_or_else(|| "no write at all".to_owned(), |ms| format!("{ms:.0} ms"));
        write!(
            f,
            "{}, on a busy machine for {:.0} s: {}, longest time without a write: {gap}, \
             {:.0} writes/s, p50 {:.0} ms, p99 {:.0} ms",
            self.software,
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

    const NS_PER_MS: u64 = 1_000_000;

    fn put_record(start_ms: u64, latency_ms: u64) -> Record {
        Record {
            client: 1,
            endpoint: "any".to_owned(),
            start_ns: start_ms * NS_PER_MS,
            end_ns: (start_ms + latency_ms) * NS_PER_MS,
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
    fn stats_cover_only_the_busy_period() {
        let elections = ElectionCounts {
            leader_changes: 1,
            terms: 2,
        };
        let mut fault = InjectedFault {
            fault: Fault {
                kind: FaultKind::Busy {
                    spinning: 4,
                    writing: 2,
                },
                hold_ms: 1_000,
            },
            description: String::new(),
            start_ns: 1_000 * NS_PER_MS,
            end_ns: 2_000 * NS_PER_MS,
            elections: Some(elections),
            diagnosis: Vec::new(),
        };
        // Only the three writes in the middle end during the fault. The longest gap is between the
        // acknowledgements at 1,220 ms and 1,630 ms.
        let history = [
            put_record(900, 50),
            put_record(1_100, 10),
            put_record(1_200, 20),
            put_record(1_600, 30),
            put_record(2_500, 500),
        ];

        let measure = |fault: &InjectedFault| {
            StabilityStats::from_run("a cluster", std::slice::from_ref(fault), &history)
        };
        let stats = measure(&fault).unwrap();
        assert_eq!(stats.elections, elections);
        assert_eq!(stats.longest_gap_ms, Some(410.0));
        assert_eq!(
            (stats.writes_per_s, stats.write_p50_ms, stats.write_p99_ms),
            (3.0, 20.0, 30.0)
        );

        // Without election counts, the fault is not one that kept the machine busy.
        fault.elections = None;
        assert_eq!(measure(&fault), None);
    }
}
