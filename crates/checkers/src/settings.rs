//! Settings of a check: information about a run that is not in its history.

use serde::{Deserialize, Serialize};

/// Information about a run that is not in its history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The minimum number of answered operations. A run with fewer is undecided.
    pub operations_min: u64,
    /// The faults of the run. If no operation ran during one of them, the run is undecided.
    pub faults: Vec<Fault>,
    /// Whether clients outside the history also write to the cluster, to other keys. If so, they
    /// are assumed to have created the revisions that no recorded operation created. Otherwise,
    /// such revisions are violations.
    pub strangers: bool,
    /// Whether some nodes ran an older release, which acknowledges writes before applying them
    /// locally.
    #[serde(default)]
    pub older_release: bool,
}

impl Default for Settings {
    /// At least 1,000 operations, no faults, no clients outside the history, and no older release.
    fn default() -> Settings {
        Settings {
            operations_min: 1_000,
            faults: Vec::new(),
            strangers: false,
            older_release: false,
        }
    }
}

/// A fault. Its times are on the clock of the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// A description of the fault, with the affected nodes.
    pub what: String,
    /// When the fault began, in nanoseconds since the run began.
    pub start_ns: u64,
    /// When the fault ended, in nanoseconds since the run began.
    pub end_ns: u64,
}
