//! The parts of a machine that a node uses: disk, network and clocks. The simulation replaces all
//! of them.

use std::sync::Arc;

#[cfg(feature = "faults")]
use super::faults::Faults;
use crate::{
    consensus::{
        clock::MonotonicClock,
        peer::network::{self, Dial},
    },
    data_dir::{
        quota::{self, FreeBytesFn},
        storage::{self, CacheSizes, OpenLog, OpenStore},
    },
    format::protocol::Formats,
    runtime::wall_clock::{UnixClock, system_clock},
};

/// Access to disk, network and clocks.
#[derive(Clone)]
pub struct Env {
    /// Opens the log in a directory.
    pub log: OpenLog,
    /// Opens the store of a cluster in a directory.
    pub store: OpenStore,
    /// Connects to peers.
    pub dial: Dial,
    /// Returns the free disk space in the data directory, in bytes.
    pub free_bytes: FreeBytesFn,
    /// The wall clock.
    pub unix_time: UnixClock,
    /// The monotonic clock, which is used for lease expiry.
    pub monotonic: MonotonicClock,
    /// Faults that `quorate demo` can inject.
    #[cfg(feature = "faults")]
    pub faults: Option<Faults>,
}

impl Env {
    /// The real disk, network and clocks.
    pub fn real() -> Env {
        Env::with_storage_options(storage::DEFAULT_MEMORY_BUDGET_BYTES, Formats::NEWEST.store)
    }

    /// Like [`Env::real`], with caches of this total size, and this format for a new store.
    pub(crate) fn with_storage_options(caches_bytes: u64, store_format: u32) -> Env {
        let caches = CacheSizes::from_budget(caches_bytes);
        Env {
            log: Arc::new(move |dir, options| {
                storage::open_log_in_dir(dir, caches.log_options(options))
            }),
            store: Arc::new(move |dir, cluster_id| {
                storage::open_store_with_options(
                    dir,
                    caches.store_options(cluster_id),
                    store_format,
                )
            }),
            dial: Arc::new(network::dial),
            free_bytes: Arc::new(quota::node_free_bytes),
            unix_time: system_clock(),
            monotonic: {
                let started = std::time::Instant::now();
                Arc::new(move || started.elapsed())
            },
            #[cfg(feature = "faults")]
            faults: None,
        }
    }
}
