//! Erases compacted values from the files of the store, without waiting for `defrag`.

use std::time::Duration;

use kv_store::{
    Store,
    internals::{EraseStep, erase_step, retained},
};
use tokio::time::Instant;

use super::sweep::pause_after;
use crate::runtime::{blocking::spawn_blocking, wall_clock::UnixClock};

/// Time from a compaction until erasing begins. It can rewrite the whole store, and Kubernetes
/// compacts every five minutes.
const ERASE_DELAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Poll interval while waiting for a compaction.
const IDLE_PAUSE: Duration = Duration::from_secs(60);
/// Poll interval while waiting for a snapshot to end, or for the engine to finish its part of the
/// work.
const WAITING_PAUSE: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(crate) async fn run(store: Store, unix_time: UnixClock) {
    loop {
        // Erasing begins with a sweep, which would remove what the archive still needs.
        while retained::retained_range(&store).is_some() {
            tokio::time::sleep(WAITING_PAUSE).await;
        }

        let store = store.clone();
        let now = unix_time();
        let began = Instant::now();
        let pause = match spawn_blocking(move || erase_step(&store, now, ERASE_DELAY)).await {
            Ok(Ok(EraseStep::Worked)) => pause_after(began.elapsed()),
            Ok(Ok(EraseStep::Waiting)) => WAITING_PAUSE,
            Ok(Ok(EraseStep::Idle)) => IDLE_PAUSE,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot erase all compacted values yet");
                IDLE_PAUSE
            }
            Err(_) => return,
        };
        tokio::time::sleep(pause).await;
    }
}
