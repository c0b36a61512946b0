//! Metrics of the archive and of a standby. The gauges are 0 on a node that does not lead.

use kv_proto::copies::{Archive, Standby};
use metrics::{Counter, counter, describe_counter, describe_gauge, gauge};

const ARCHIVE_LAG: &str = "quorate_archive_lag_seconds";
const ARCHIVE_REVISION: &str = "quorate_archive_revision";
const ARCHIVE_BACKUP: &str = "quorate_archive_backup_timestamp_seconds";
const ARCHIVE_FAILURES: &str = "quorate_archive_failures_total";
const ARCHIVE_GAPS: &str = "quorate_archive_gaps_total";
const STANDBY_LAG: &str = "quorate_standby_lag_seconds";

/// Registers the metrics and their descriptions for `/metrics`.
pub(crate) fn describe() {
    describe_gauge!(
        ARCHIVE_LAG,
        "Age of the oldest change that is not yet archived; 0 unless this node leads."
    );
    describe_gauge!(
        ARCHIVE_REVISION,
        "The last revision in the archive; 0 unless this node leads."
    );
    describe_gauge!(
        ARCHIVE_BACKUP,
        "Time of the full backup from which a restore from the archive would start; 0 if there is none, or this node does not lead."
    );
    describe_counter!(
        ARCHIVE_FAILURES,
        "Failed attempts to upload to the archive, or to clean it up."
    );
    describe_counter!(
        ARCHIVE_GAPS,
        "Number of times changes were compacted before they were archived."
    );
    describe_gauge!(
        STANDBY_LAG,
        "Time since this standby was last caught up with its source; 0 unless this node leads."
    );

    record_archive(&Archive::default());
    record_standby(&Standby::default());
    archive_failures().increment(0);
    archive_gaps().increment(0);
}

pub(crate) fn record_archive(report: &Archive) {
    gauge!(ARCHIVE_LAG).set(report.lag_ms as f64 / 1000.0);
    gauge!(ARCHIVE_REVISION).set(report.revision.unwrap_or(0) as f64);
    gauge!(ARCHIVE_BACKUP).set((report.backup_unix_ms.unwrap_or(0) / 1000) as f64);
}

pub(crate) fn archive_failures() -> Counter {
    counter!(ARCHIVE_FAILURES)
}

pub(crate) fn archive_gaps() -> Counter {
    counter!(ARCHIVE_GAPS)
}

pub(crate) fn record_standby(report: &Standby) {
    gauge!(STANDBY_LAG).set(report.lag_ms as f64 / 1000.0);
}
