//! *Evidence* is a member's observations of its links, disks and machine. The member draws no
//! conclusions about others: `problems` does that from the evidence of all.
//!
//! | module | contents |
//! | --- | --- |
//! | `link` | the report about one link |
//! | `probe` | probes one link, and finds out why a probe fails |
//! | `links` | probes all other members at intervals |
//! | `trend` | samples and rates of the last hour (no I/O) |

mod link;
mod links;
mod probe;
mod trend;

use std::collections::BTreeMap;

use kv_proto::internals::KeptHistory;
use serde::{Deserialize, Serialize};

pub(super) use crate::consensus::health::link::{LinkState, ProbeFault};
use crate::consensus::{health::disk::DiskWaits, raft::forks::LogReport};
pub(super) use link::LinkReport;
pub(super) use links::LinkMonitor;
pub(super) use trend::{BUCKET_DURATION, GrowthRates, RequestRates, Trend, TrendSample};

/// One member's observations. They contain no keys, values or secrets, because users attach them to
/// bug reports.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Evidence {
    /// The ID of the responder. Another node may have the address of the member that was asked.
    pub(super) member_id: String,
    pub(super) unix_ms: u64,
    pub(super) links: Vec<LinkReport>,
    pub(super) log_disk: DiskWaits,
    pub(super) store_disk: DiskWaits,
    /// `None` before release 0.1.4.
    pub(super) storage_faults: Option<StorageFaults>,
    pub(super) free_inodes: Option<u64>,
    /// Open client connections. `rejected_connections` counts those refused at the limit in the
    /// last few seconds.
    pub(super) connections: usize,
    pub(super) rejected_connections: u64,
    pub(super) memory_limit_bytes: Option<u64>,
    /// The percentage of recent cgroup CPU periods in which the process was throttled.
    pub(super) throttled_percent: u64,
    pub(super) certificates: Vec<Certificate>,
    /// Why the latest reload of the certificate files failed.
    pub(super) certificate_failure: Option<String>,
    /// The next expiry among the certificates of recent clients that are overdue for renewal, in
    /// seconds since 1970. Releases before 0.1.5 do not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) client_certificate_expiry: Option<i64>,
    /// The flags that must be the same on all members.
    pub(super) settings: BTreeMap<String, String>,
    pub(super) growth: GrowthRates,
    /// The number of revisions in the history if nothing compacts them, and otherwise 0.
    pub(super) uncompacted_revisions: u64,
    /// Whether `--compact-when-full` is in effect.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) compacts_when_full: bool,
    /// `None` while no revision has a recorded time, and before release 0.1.6.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) kept_history: Option<KeptHistory>,
    /// A summary of the member's Raft log, for detecting forks. `None` before release 0.1.4.
    pub(super) log: Option<LogReport>,
    /// The ID of a member whose log is ahead, and for which this one waits instead of campaigning.
    pub(super) awaited: Option<String>,
    /// Whether the member runs with `--shared-data-dir`, which lets several nodes use
    /// subdirectories of one `--data-dir`. Releases before 0.1.5 do not report it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) shares_data_dir: bool,
    /// The IDs of the followers to which this leader sends no entries, because their release cannot
    /// read them. Releases before 0.1.6 do not report it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) held_followers: Vec<String>,
}

/// The storage faults that fail a readiness check, and that are reported as separate problems.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StorageFaults {
    /// The log waits for space on its disk.
    pub(super) is_log_full: bool,
    /// The store applies none of the committed entries.
    pub(super) is_apply_stalled: bool,
}

impl StorageFaults {
    /// Releases up to 0.1.3 report these faults only in the texts of their failing checks.
    pub(super) fn from_failing_checks(failing: &[String]) -> StorageFaults {
        let has_failure = |prefix| failing.iter().any(|check| check.starts_with(prefix));
        StorageFaults {
            is_log_full: has_failure("log: the disk has been full"),
            is_apply_stalled: has_failure("caught_up: it has applied no entry"),
        }
    }
}

/// The certificates that are in use for one flag. Times are in seconds since 1970.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Certificate {
    pub(super) flag: String,
    pub(super) not_before: i64,
    pub(super) not_after: i64,
}
