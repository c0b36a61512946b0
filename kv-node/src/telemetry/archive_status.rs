//! Metrics of the archive and of a standby. The gauges are 0 on a node that does not lead.

use kv_proto::{copies::Archive as ArchiveStatus, internals::StandbyStatus};
use metrics::Counter;

use super::catalog;

/// Sets initial values, so that `/metrics` shows these series before their first event.
pub(crate) fn register_metrics() {
    record_archive(&ArchiveStatus::default());
    record_standby(&StandbyStatus::default());
    archive_failures().increment(0);
    archive_gaps().increment(0);
}

pub(crate) fn record_archive(status: &ArchiveStatus) {
    catalog::ARCHIVE_LAG
        .handle()
        .set(status.lag_ms as f64 / 1000.0);
    catalog::ARCHIVE_REVISION
        .handle()
        .set(status.revision.unwrap_or(0) as f64);
    catalog::ARCHIVE_BACKUP_TIMESTAMP
        .handle()
        .set((status.backup_unix_ms.unwrap_or(0) / 1000) as f64);
}

pub(crate) fn archive_failures() -> Counter {
    catalog::ARCHIVE_FAILURES.handle()
}

pub(crate) fn archive_gaps() -> Counter {
    catalog::ARCHIVE_GAPS.handle()
}

pub(crate) fn record_standby(status: &StandbyStatus) {
    catalog::STANDBY_LAG
        .handle()
        .set(status.lag_ms as f64 / 1000.0);
}
