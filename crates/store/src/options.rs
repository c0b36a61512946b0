//! The settings of a store.

use crate::engine::SledOptions;

/// Which thread writes applied log entries to the storage engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Drive {
    /// The store's own thread.
    #[default]
    Thread,
    /// The caller's thread, in [`Store::drive`](crate::Store::drive) and in calls that would
    /// otherwise wait for the store's thread. For simulations, which run everything on one thread
    /// and control when writes happen.
    Caller,
}

/// Amounts of data at which a store does background work.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MaintenanceThresholds {
    /// Bytes of samples from which a compression dictionary is trained.
    pub(crate) sample_bytes: usize,
    /// The key index is saved only once replaying newer records would delay a start by this long.
    pub(crate) replay_ns: u64,
}

impl MaintenanceThresholds {
    pub(crate) const PRODUCTION: MaintenanceThresholds = MaintenanceThresholds {
        sample_bytes: 1 << 20,
        replay_ns: 250_000_000,
    };
    /// A simulated run writes little, and should still reach the thresholds.
    pub(crate) const SIMULATED: MaintenanceThresholds = MaintenanceThresholds {
        sample_bytes: 32 << 10,
        replay_ns: 50_000,
    };
}

/// Settings of a store.
#[derive(Debug, Clone)]
pub struct Options {
    /// Size of the cache of values in bytes.
    pub cache_bytes: u64,
    /// The cluster of this node, if known. A store of another cluster does not open, and a new
    /// store is marked with it.
    pub cluster_id: Option<u64>,
    /// Settings of the engine on disk.
    pub sled: SledOptions,
    /// Which thread writes applied log entries to the storage engine.
    pub drive: Drive,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cache_bytes: 48 << 20,
            cluster_id: None,
            sled: SledOptions::default(),
            drive: Drive::default(),
        }
    }
}
