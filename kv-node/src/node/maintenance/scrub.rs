//! Verifies the whole store slowly, after the start and then daily, and decides what becomes of a damaged one.
//!
//! The store remembers damage that the scrub or a read has found. The node then restarts, verifies everything, and
//! sets the store aside and rebuilds it (`data_dir::storage`). If there is nothing to rebuild it from, the node keeps
//! running instead, because all other values can still be read.

use std::time::Duration;

use kv_store::{Scrub, Store, StoreFault};
use tokio::{task::JoinError, time::sleep};

use crate::{
    node::Node,
    runtime::{blocking::spawn_blocking, wall_clock::UnixClock},
    telemetry::scrub as metrics,
};

/// Bytes that are verified at a time …
const SCRUB_SLICE_BYTES: u64 = 1 << 20;
/// … and the pause before each slice. That makes 3.5 GiB an hour.
const SCRUB_PAUSE: Duration = Duration::from_secs(1);
/// Time from the end of one pass to the next.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// The same after a pass that has failed, so that the log keeps reporting it.
const SCRUB_RETRY: Duration = Duration::from_secs(60 * 60);

/// Scrubs the store until the node stops.
pub(crate) async fn run(store: Store, unix_time: UnixClock) {
    while let Ok(result) = pass(&store).await {
        match result {
            Ok(bytes) => {
                tracing::debug!(bytes, "verified the store");
                metrics::completed(unix_time());
                sleep(SCRUB_INTERVAL).await;
            }
            Err(fault) => {
                tracing::error!(%fault, "the scrub of the store has failed: check the disk");
                metrics::failed();
                sleep(SCRUB_RETRY).await;
            }
        }
    }
}

/// Verifies every value, and returns their bytes.
async fn pass(store: &Store) -> Result<Result<u64, StoreFault>, JoinError> {
    let mut scrub = Scrub::default();
    loop {
        sleep(SCRUB_PAUSE).await;
        let (store, before) = (store.clone(), scrub.bytes());
        let step;
        (step, scrub) =
            spawn_blocking(move || (store.scrub_step(&mut scrub, SCRUB_SLICE_BYTES), scrub)).await?;
        metrics::verified(scrub.bytes() - before);
        match step {
            Ok(true) => {}
            Ok(false) => return Ok(Ok(scrub.bytes())),
            Err(fault) => return Ok(Err(fault)),
        }
    }
}

impl Node {
    /// Why the node should restart and rebuild its store, if it is damaged and can be rebuilt: from a log that has all
    /// entries, or from another voter. A leader with a quorum shows that one is running. Without it, this store may be
    /// the last copy.
    pub(crate) fn repairable_damage(&self) -> Option<StoreFault> {
        let damage = self.store().damage()?;
        let has_source = self.wal().purged().is_none() || (self.has_other_voter() && self.leader().is_some());
        has_source.then_some(StoreFault::Damaged(damage))
    }

    fn has_other_voter(&self) -> bool {
        self.inner
            .raft
            .voter_ids()
            .any(|id| id != self.identity().member_id)
    }
}
