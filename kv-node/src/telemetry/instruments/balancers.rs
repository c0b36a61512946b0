//! The latest report of each balancer. Reports are kept only in memory.

use std::{net::IpAddr, time::Duration};

use kv_proto::internals::balancers::{Balancer, REPORT_BYTES_MAX, Report};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Number of balancers that are remembered. A further one replaces the longest silent one.
const BALANCERS_MAX: usize = 32;
/// How long a balancer is remembered after its last report.
const BALANCER_RETENTION: Duration = Duration::from_secs(3600);

/// The balancers that have reported to this node, ordered by the time of their latest report.
#[derive(Default)]
pub(crate) struct BalancerReports(Mutex<Vec<ReceivedReport>>);

struct ReceivedReport {
    report: Report,
    address: Option<IpAddr>,
    at: Instant,
}

impl BalancerReports {
    /// Keeps a report in JSON that came from `address`, unless it is too long or malformed.
    pub(crate) fn record(&self, json: &[u8], address: Option<IpAddr>, now: Instant) {
        if json.len() > REPORT_BYTES_MAX {
            return;
        }
        let Ok(mut report) = serde_json::from_slice::<Report>(json) else {
            return;
        };
        report.truncate();

        let mut received = self.0.lock();
        if let Some(index) = received.iter().position(|old| old.report.id == report.id) {
            // A balancer's last report can overtake the one before it.
            report.is_stopping |= received.remove(index).report.is_stopping;
        }
        if received.len() == BALANCERS_MAX {
            received.remove(0);
        }
        received.push(ReceivedReport {
            report,
            address,
            at: now,
        });
    }

    /// The balancers with the ages of their reports. The caller determines their health.
    pub(crate) fn list(&self, now: Instant) -> Vec<Balancer> {
        let mut received = self.0.lock();
        received.retain(|entry| now - entry.at < BALANCER_RETENTION);

        let balancers = received.iter().map(|entry| Balancer {
            report: entry.report.clone(),
            address: entry.address,
            age_ms: u64::try_from((now - entry.at).as_millis()).unwrap_or(u64::MAX),
            ..Balancer::default()
        });
        balancers.collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn record(reports: &BalancerReports, report: &Value, now: Instant) {
        reports.record(report.to_string().as_bytes(), None, now);
    }

    #[test]
    fn reports_are_limited_in_number_and_expire() {
        let reports = BalancerReports::default();
        let now = Instant::now();
        for id in 0..=BALANCERS_MAX {
            record(&reports, &json!({"id": id.to_string()}), now);
        }

        let balancers = reports.list(now);
        assert_eq!(balancers.len(), BALANCERS_MAX);
        assert_eq!(balancers[0].report.id, "1");
        assert_eq!(reports.list(now + BALANCER_RETENTION), []);
    }

    #[test]
    fn long_texts_are_truncated_and_invalid_reports_are_ignored() {
        let reports = BalancerReports::default();
        let now = Instant::now();
        for report in [
            json!({"id": "a", "host": "€".repeat(100)}),
            json!({"id": "b", "host": "x".repeat(REPORT_BYTES_MAX)}),
            json!({"id": "c", "stats": {"ip": "javascript:alert(1)"}}),
        ] {
            record(&reports, &report, now);
        }

        let balancers = reports.list(now);
        assert_eq!(balancers.len(), 1);
        assert_eq!(balancers[0].report.host, "€".repeat(21));
    }
}
