//! Metrics of the archive and of a standby. The gauges are 0 on a node that does not lead.

use kv_proto::{copies::Archive as ArchiveStatus, internals::StandbyStatus};
use metrics::{Counter, counter, describe_counter, describe_gauge, gauge};

const ARCHIVE_LAG: &str = "quorate_archive_lag_seconds";
const ARCHIVE_REVISION: &str = "quorate_archive_revision";
const ARCHIVE_BACKUP_TIME: &str = "quorate_archive_backup_timestamp_seconds";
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
        ARCHIVE_BACKUP_TIME,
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

    // Initial values make the metrics appear before the first update.
    record_archive(&ArchiveStatus::default());
    record_standby(&StandbyStatus::default());
    archive_failures().increment(0);
    archive_gaps().increment(0);
}

pub(crate) fn record_archive(status: &ArchiveStatus) {
    gauge!(ARCHIVE_LAG).set(status.lag_ms as f64 / 1000.0);
    gauge!(ARCHIVE_REVISION).set(status.revision.unwrap_or(0) as f64);
    gauge!(ARCHIVE_BACKUP_TIME).set((status.backup_unix_ms.unwrap_or(0) / 1000) as f64);
}

pub(crate) fn archive_failures() -> Counter {
    counter!(ARCHIVE_FAILURES)
}

pub(crate) fn archive_gaps() -> Counter {
    counter!(ARCHIVE_GAPS)
}

pub(crate) fn record_standby(status: &StandbyStatus) {
    gauge!(STANDBY_LAG).set(status.lag_ms as f64 / 1000.0);
}
