//! Which revisions auto-compaction keeps, as etcd's `--auto-compaction-mode` and
//! `--auto-compaction-retention` specify it.

use std::time::Duration;

/// How much history is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// All revisions from this period.
    Period(Duration),
    /// This many revisions.
    Revisions(i64),
}

/// What is wrong with etcd's flags for auto-compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RetentionError {
    /// The mode is not one of etcd's.
    #[error("the mode must be periodic or revision")]
    Mode,
    /// The retention is invalid for the mode `revision`.
    #[error("expected a number of revisions")]
    Revisions,
    /// The retention is invalid for the mode `periodic`.
    #[error("expected hours, or a duration such as 72h, 1h30m or 90s")]
    Period,
}

/// How often to compact in the mode `revision`, as in etcd.
const REVISION_MODE_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// With long periods, compactions still happen this often, as in etcd.
const PERIODIC_MODE_INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);
/// How often the revision is sampled per interval. More samples make the retention more exact.
const SAMPLES_PER_INTERVAL: u32 = 10;

impl Retention {
    /// Parses etcd's two flags; `None` if nothing is to be compacted.
    ///
    /// # Errors
    /// See `RetentionError`.
    pub fn parse(mode: &str, retention: &str) -> Result<Option<Retention>, RetentionError> {
        let parsed = match mode {
            "periodic" => Retention::Period(parse_period(retention)?),
            "revision" => {
                let revisions = retention.parse::<i64>().ok().filter(|count| *count >= 0);
                Retention::Revisions(revisions.ok_or(RetentionError::Revisions)?)
            }
            _ => return Err(RetentionError::Mode),
        };

        let is_disabled =
            parsed == Retention::Revisions(0) || parsed == Retention::Period(Duration::ZERO);
        Ok((!is_disabled).then_some(parsed))
    }

    /// Time between two compactions.
    pub(super) fn interval(self) -> Duration {
        match self {
            Retention::Period(period) => period.min(PERIODIC_MODE_INTERVAL_MAX),
            Retention::Revisions(_) => REVISION_MODE_INTERVAL,
        }
    }

    /// Time between two samples of the revision.
    pub(super) fn sample_interval(self) -> Duration {
        self.interval() / SAMPLES_PER_INTERVAL
    }
}

/// A plain number of hours, or a duration in Go's format.
fn parse_period(text: &str) -> Result<Duration, RetentionError> {
    if let Ok(hours) = text.parse::<u32>() {
        return Ok(Duration::from_secs(u64::from(hours) * 3600));
    }
    kv_process::duration::parse(text).ok_or(RetentionError::Period)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn parses_etcd_auto_compaction_flags() {
        let hours = |hours| Ok(Some(Retention::Period(60 * MINUTE * hours)));
        assert_eq!(Retention::parse("periodic", "1"), hours(1));
        assert_eq!(Retention::parse("periodic", "72h"), hours(72));
        assert_eq!(
            Retention::parse("periodic", "1h30m"),
            Ok(Some(Retention::Period(90 * MINUTE)))
        );
        assert_eq!(
            Retention::parse("periodic", "1500ms"),
            Ok(Some(Retention::Period(Duration::from_millis(1500))))
        );
        assert_eq!(
            Retention::parse("revision", "1000"),
            Ok(Some(Retention::Revisions(1000)))
        );

        for (mode, zero) in [("periodic", "0"), ("periodic", "0s"), ("revision", "0")] {
            assert_eq!(Retention::parse(mode, zero), Ok(None));
        }

        for (mode, invalid) in [
            ("periodic", ""),
            ("periodic", "1x"),
            ("periodic", "h"),
            ("periodic", "-1"),
            ("revision", "1h"),
            ("revision", "-1"),
            ("other", "1"),
        ] {
            assert!(Retention::parse(mode, invalid).is_err(), "{mode} {invalid}");
        }
    }
}
