//! `--compact-when-full`: discards the oldest history in small steps while the store or a prefix
//! is nearly at its quota, but never that of the last day, or what the archive still lacks.

use std::time::Duration;

use kv_store::{Store, StoreFault, SweepStep, retained};
use tokio::time::Instant;

use super::{Compactor, STEP_DIVISOR, full_level, full_prefix};
use crate::{
    node::{archiver::unarchived::archived_revision, change_stream::ArchiveAndStandbyOptions},
    runtime::blocking::{block_in_place, spawn_blocking},
};

/// The history that is always kept, so that a runaway loop cannot destroy what an undo needs.
pub(crate) const KEPT_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);
/// One step for the store discards at most this many revisions.
const STEP_REVISIONS_MAX: u64 = 1 << 16;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The space on disk falls some time after a sweep, so steps that only it requires are this far
/// apart.
const DISK_STEP_INTERVAL: Duration = Duration::from_secs(60);
/// While no history can be discarded, it is looked for this often.
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);

/// Frees space while this node leads.
pub(super) async fn run(mut compactor: Compactor, options: ArchiveAndStandbyOptions) {
    let node = compactor.node.clone();
    let mut schedule = Schedule {
        next_store_step_at: Instant::now(),
        next_disk_step_at: Instant::now(),
        next_prefix_step_at: Instant::now(),
    };

    loop {
        node.timer().sleep(CHECK_INTERVAL).await;
        compactor.observe_if_due().await;

        // The target of a migration has no `--standby-of`, and follows its source too.
        if compactor.may_compact() && !node.is_standby() {
            relieve_store(&compactor, &options, &mut schedule).await;
            relieve_prefixes(&compactor, &options, &mut schedule).await;
        }
    }
}

/// The earliest times of the next steps.
struct Schedule {
    next_store_step_at: Instant,
    /// For a step that only the space on disk requires.
    next_disk_step_at: Instant,
    next_prefix_step_at: Instant,
}

/// Discards one step of the history if the store is nearly full.
async fn relieve_store(
    compactor: &Compactor,
    options: &ArchiveAndStandbyOptions,
    schedule: &mut Schedule,
) {
    let (store, space) = (compactor.node.store(), &compactor.node.inner.space);
    let is_full = |bytes: u64| bytes >= full_level(space.quota_bytes());
    let now = Instant::now();
    let is_due = now >= schedule.next_store_step_at
        && (is_full(space.counted_state_bytes())
            || (now >= schedule.next_disk_step_at && is_full(space.used_bytes())));
    if !is_due {
        return;
    }
    // Until a compaction has been swept, the usage does not show whether it was enough.
    if !is_swept(store).await {
        schedule.next_disk_step_at = now + DISK_STEP_INTERVAL;
        return;
    }
    if !is_full(space.used_bytes()) {
        return;
    }

    // The store reports its own faults.
    let choose = |store: &Store, limit| end_of_step(store, limit).ok();
    match pick_target(compactor, options, choose).await {
        Some(target) => compactor.compact(target).await,
        None => schedule.next_store_step_at = now + SEARCH_INTERVAL,
    }
    schedule.next_disk_step_at = now + DISK_STEP_INTERVAL;
}

/// Makes room for one nearly full prefix, if discarding history helps any.
async fn relieve_prefixes(
    compactor: &Compactor,
    options: &ArchiveAndStandbyOptions,
    schedule: &mut Schedule,
) {
    let node = &compactor.node;
    let now = Instant::now();
    if now < schedule.next_prefix_step_at || !node.inner.space.enforces_prefix_quotas() {
        return;
    }
    let prefixes = block_in_place(|| full_prefix::find_all(node.store()));
    if prefixes.is_empty() {
        return;
    }

    let choose = move |store: &Store, limit| {
        let mut prefixes = prefixes.iter();
        prefixes.find_map(|prefix| prefix.compaction_target(store, limit))
    };
    match pick_target(compactor, options, choose).await {
        Some(target) => compactor.compact(target).await,
        None => schedule.next_prefix_step_at = now + SEARCH_INTERVAL,
    }
}

/// Whether no compacted revision takes space any more. An open snapshot, for example,
/// keeps them. A further compaction would then destroy history and free nothing.
async fn is_swept(store: &Store) -> bool {
    let store = store.clone();
    let step = spawn_blocking(move || retained::sweep_step(&store)).await;
    matches!(step, Ok(Ok(SweepStep::Clean)))
}

/// The revision up to which the next step compacts. `choose` gets the latest revision that is old
/// enough and archived, and may block. `None` if there is no such history.
async fn pick_target(
    compactor: &Compactor,
    options: &ArchiveAndStandbyOptions,
    choose: impl FnOnce(&Store, i64) -> Option<i64> + Send + 'static,
) -> Option<i64> {
    let store = compactor.node.store().clone();
    // A nearly full store does not retain compacted revisions for the archive, so compacting them
    // would leave a gap there.
    let archived = archived_revision(&compactor.node, options)?;
    let limit = compactor.oldest_revision_to_keep().await?.min(archived);
    if limit <= store.compacted() {
        return None;
    }
    spawn_blocking(move || choose(&store, limit)).await.ok()?
}

/// The revision that ends the oldest step of the history, but at most `limit`.
fn end_of_step(store: &Store, limit: i64) -> Result<i64, StoreFault> {
    let oldest = store.compacted().max(0);
    let step = (store.count_kept_revisions() / STEP_DIVISOR).clamp(1, STEP_REVISIONS_MAX);

    // Revisions are counted by their recorded times, because a restore may have skipped many. Those
    // that precede all recorded times, as after a migration, are discarded in one step.
    let revisions = store.authors(oldest + 1..=limit, step as usize)?;
    Ok(revisions.last().map_or(limit, |last| last.revision))
}
