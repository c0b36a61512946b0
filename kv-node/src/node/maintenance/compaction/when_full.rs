//! `--compact-when-full`: discards the oldest history in small steps while the store is nearly
//! full, but never that of the last day.

use std::time::Duration;

use kv_store::{
    Store, StoreFault, SweepStep,
    internals::{retained, skipped},
};
use tokio::time::Instant;

use super::Compactor;
use crate::runtime::blocking::spawn_blocking;

/// The history that is always kept, so that a runaway loop cannot destroy what an undo needs.
pub(crate) const KEPT_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);
/// History is discarded while the store uses at least this much of its quota. The rest is for the
/// writes of a day, and keeps the store below the level at which `status` warns.
const FULL_PERCENT: u64 = 75;
/// One step discards this fraction of the revisions, up to [`STEP_REVISIONS_MAX`].
const STEP_DIVISOR: u64 = 20;
const STEP_REVISIONS_MAX: u64 = 1 << 16;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The space on disk falls some time after a sweep, so steps that only it requires are this far
/// apart.
const DISK_STEP_INTERVAL: Duration = Duration::from_secs(60);
/// While all history is too recent, older history is looked for this often.
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);

/// Frees space while this node leads.
pub(super) async fn run(mut compactor: Compactor) {
    let node = compactor.node.clone();
    let space = &node.inner.space;
    let is_full = |bytes: u64| bytes >= space.quota_bytes() / 100 * FULL_PERCENT;
    let mut next_step_at = Instant::now();
    let mut next_disk_step_at = Instant::now();

    loop {
        node.timer().sleep(CHECK_INTERVAL).await;
        compactor.observe_if_due().await;

        let now = Instant::now();
        let is_due = compactor.may_compact()
            && now >= next_step_at
            && (is_full(space.counted_state_bytes())
                || (now >= next_disk_step_at && is_full(space.used_bytes())));
        if !is_due {
            continue;
        }
        // Until a compaction has been swept, the usage does not show whether it was enough.
        if !is_swept(node.store()).await {
            next_disk_step_at = now + DISK_STEP_INTERVAL;
            continue;
        }
        if !is_full(space.used_bytes()) {
            continue;
        }

        match pick_target(&compactor).await {
            Some(target) => compactor.compact(target).await,
            None => next_step_at = now + SEARCH_INTERVAL,
        }
        next_disk_step_at = now + DISK_STEP_INTERVAL;
    }
}

/// Whether no compacted revision takes space any more. An open snapshot, for example,
/// keeps them. A further compaction would then destroy history and free nothing.
async fn is_swept(store: &Store) -> bool {
    let store = store.clone();
    let step = spawn_blocking(move || retained::sweep_step(&store)).await;
    matches!(step, Ok(Ok(SweepStep::Clean)))
}

/// The revision up to which the next step compacts. `None` if no history is old enough.
async fn pick_target(compactor: &Compactor) -> Option<i64> {
    let store = compactor.node.store().clone();
    let limit = compactor.oldest_revision_to_keep().await?;
    if limit <= store.compacted() {
        return None;
    }

    // The store reports its own faults.
    spawn_blocking(move || end_of_step(&store, limit))
        .await
        .ok()?
        .ok()
}

/// The revision that ends the oldest step of the history, but at most `limit`.
fn end_of_step(store: &Store, limit: i64) -> Result<i64, StoreFault> {
    let oldest = store.compacted().max(0);
    let step = (skipped::count_kept_revisions(store) / STEP_DIVISOR).clamp(1, STEP_REVISIONS_MAX);

    // Revisions are counted by their recorded times, because a restore may have skipped many. Those
    // that precede all recorded times, as after a migration, are discarded in one step.
    let revisions = store.authors(oldest + 1..=limit, step as usize)?;
    Ok(revisions.last().map_or(limit, |last| last.revision))
}
