//! Logs warnings about the dates of a program's own certificates.
//!
//! Open connections outlive their certificates, so the check cannot wait for the next handshake.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::task::JoinSet;
use x509_parser::time::ASN1Time;

use crate::{
    reload::ReloadingValue,
    validity::{DAY_S, DateProblem, Validity, unix_now_s},
};

const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A background check, which ends when the last clone is dropped.
#[derive(Clone, Default)]
pub(crate) struct ExpiryLog(Arc<OnceLock<JoinSet<()>>>);

impl ExpiryLog {
    /// Starts the check on the current runtime, unless it has been started before.
    pub(crate) fn start<T>(&self, files: &Arc<ReloadingValue<T>>)
    where
        T: AsRef<[Validity]> + Send + Sync + 'static,
    {
        self.0
            .get_or_init(|| JoinSet::from_iter([run_expiry_checks(Arc::clone(files))]));
    }
}

async fn run_expiry_checks<T: AsRef<[Validity]>>(files: Arc<ReloadingValue<T>>) {
    let mut throttle = WarningThrottle::default();
    loop {
        for validity in T::as_ref(&files.current()) {
            if let Some(problem) = throttle.warning_if_due(validity, unix_now_s()) {
                let text = describe_problem(problem, validity);
                tracing::warn!(flag = validity.flag, files = ?files.paths(), "{text}");
            }
        }

        tokio::time::sleep(EXPIRY_CHECK_INTERVAL).await;
    }
}

fn describe_problem(problem: DateProblem, validity: &Validity) -> String {
    let start = format_date(validity.not_before);
    let end = format_date(validity.not_after);
    match problem {
        DateProblem::Expiring => format!("a certificate expires on {end}: renew it"),
        DateProblem::Expired => {
            format!("a certificate expired on {end}, so new connections fail: renew it")
        }
        DateProblem::NotYetValid => {
            format!("a certificate is not valid before {start}: check the clock")
        }
    }
}

fn format_date(unix_s: i64) -> String {
    ASN1Time::from_timestamp(unix_s).map_or_else(|_| unix_s.to_string(), |time| time.to_string())
}

/// The last warning and its time, for each command-line flag that names a certificate file.
#[derive(Default)]
struct WarningThrottle(BTreeMap<&'static str, (DateProblem, i64)>);

impl WarningThrottle {
    /// The problem to log now. One that persists is repeated daily.
    fn warning_if_due(&mut self, validity: &Validity, now_s: i64) -> Option<DateProblem> {
        let (problem, _seconds_to_date) =
            DateProblem::find(validity.not_before, validity.not_after, now_s)?;
        // The elapsed time is negative if the clock was set back, which must not silence warnings.
        if let Some(&(last_problem, logged_at_s)) = self.0.get(validity.flag)
            && last_problem == problem
            && (0..DAY_S).contains(&(now_s - logged_at_s))
        {
            return None;
        }

        self.0.insert(validity.flag, (problem, now_s));
        Some(problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_repeated_daily_and_at_the_expiry() {
        let validity = Validity {
            flag: "--cert",
            not_before: 0,
            not_after: 365 * DAY_S,
        };
        let mut throttle = WarningThrottle::default();

        // Warnings begin 30 days before the expiry.
        for (now_s, expected) in [
            (334 * DAY_S, None),
            (335 * DAY_S, Some(DateProblem::Expiring)),
            (336 * DAY_S - 1, None),
            (336 * DAY_S, Some(DateProblem::Expiring)),
            (365 * DAY_S, Some(DateProblem::Expiring)),
            (365 * DAY_S + 1, Some(DateProblem::Expired)),
        ] {
            assert_eq!(
                throttle.warning_if_due(&validity, now_s),
                expected,
                "at {now_s}"
            );
        }
    }
}
