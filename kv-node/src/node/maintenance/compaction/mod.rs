//! Auto-compaction: the leader proposes to discard the history that its policy does not keep.
//!
//! A revision counts as old enough if the times that the store records prove it, or else this
//! node's own running time ([`observed`]). Neither depends on how long this node has been a member,
//! or on a single reading of a wall clock, so a wrong clock can only delay a compaction.

mod full_prefix;
pub(crate) mod observed;
mod when_full;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use kv_core::{Command, Compact};
use tokio::time::Instant;

use self::observed::{ObservedRevisions, SAMPLES_FILE};
pub(crate) use self::when_full::KEPT_PERIOD;
use super::retention::Retention;
use crate::{
    consensus::raft::leader::Leader,
    node::{Node, change_stream::ArchiveAndStandbyOptions},
    runtime::{blocking::spawn_blocking, wall_clock::UnixClock},
};

/// Minimum time between writes to [`SAMPLES_FILE`].
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// With [`CompactionPolicy::WhenFull`], history is discarded while at least this much of a quota is
/// used. The rest is for the writes of a day, and keeps the usage below the level at which `status`
/// warns.
const FULL_PERCENT: u64 = 75;
/// One step of that policy discards this fraction of the store's revisions, or of a prefix's quota.
const STEP_DIVISOR: u64 = 20;

/// The usage from which a quota counts as nearly full.
fn full_level(quota_bytes: u64) -> u64 {
    quota_bytes / 100 * FULL_PERCENT + quota_bytes % 100 * FULL_PERCENT / 100
}

/// When history is discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CompactionPolicy {
    /// As soon as it is beyond the retention, as in etcd.
    Retention(Retention),
    /// Only when the store or a prefix is nearly at its quota.
    WhenFull,
}

/// Proposes compactions while this node leads.
pub(crate) async fn run(
    node: Node,
    policy: CompactionPolicy,
    options: ArchiveAndStandbyOptions,
    dir: PathBuf,
    unix_time: UnixClock,
) {
    match policy {
        CompactionPolicy::Retention(retention) => {
            run_on_schedule(Compactor::new(node, retention, &dir, unix_time).await).await
        }
        CompactionPolicy::WhenFull => {
            let retention = Retention::Period(KEPT_PERIOD);
            let compactor = Compactor::new(node, retention, &dir, unix_time).await;
            when_full::run(compactor, options).await
        }
    }
}

async fn run_on_schedule(mut compactor: Compactor) {
    let retention = compactor.retention;
    let mut compacted_at: Option<Instant> = None;

    loop {
        tokio::time::sleep(retention.sample_interval()).await;
        compactor.observe_if_due().await;

        let is_due = compacted_at.is_none_or(|at| at.elapsed() >= retention.interval());
        if is_due
            && compactor.may_compact()
            && let Some(target) = compactor.oldest_revision_to_keep().await
            && target > compactor.node.store().compacted().max(0)
        {
            compacted_at = Some(Instant::now());
            compactor.compact(target).await;
        }
    }
}

/// Finds the history beyond a retention, and discards it.
struct Compactor {
    node: Node,
    retention: Retention,
    unix_time: UnixClock,
    /// `None` if the retention is a number of revisions.
    observer: Option<Observer>,
}

/// Samples the current revision. Every member does, so that a new leader has the earlier samples.
struct Observer {
    revisions: ObservedRevisions,
    file: PathBuf,
    /// The wall clock may be set while the node runs, so it is read only at the start.
    started_at: (Instant, Duration),
    next_sample_at: Instant,
    next_save_at: Instant,
    /// The latest revision that this node has seen for a whole period.
    old_revision: Option<i64>,
}

impl Compactor {
    async fn new(node: Node, retention: Retention, dir: &Path, unix_time: UnixClock) -> Compactor {
        let mut observer = None;
        if let Retention::Period(period) = retention {
            let file = dir.join(SAMPLES_FILE);
            let (now, unix_now) = (Instant::now(), unix_time());
            observer = Some(Observer {
                revisions: ObservedRevisions::load(
                    &file,
                    period,
                    unix_now,
                    node.store().revision(),
                )
                .await,
                file,
                started_at: (now, unix_now),
                next_sample_at: now + retention.sample_interval(),
                next_save_at: now,
                old_revision: None,
            });
        }

        Compactor {
            node,
            retention,
            unix_time,
            observer,
        }
    }

    async fn observe_if_due(&mut self) {
        let now = Instant::now();
        let Some(observer) = self
            .observer
            .as_mut()
            .filter(|observer| now >= observer.next_sample_at)
        else {
            return;
        };

        let (started_at, started_unix) = observer.started_at;
        let time = started_unix + (now - started_at);
        observer.old_revision = observer
            .revisions
            .sample(time, self.node.store().revision());
        observer.next_sample_at = now + self.retention.sample_interval();

        if now >= observer.next_save_at {
            observer
                .revisions
                .save(&observer.file, time, (self.unix_time)())
                .await;
            observer.next_save_at = now + SAVE_INTERVAL;
        }
    }

    fn may_compact(&self) -> bool {
        let node = &self.node;
        // A standby compacts when its source does, and the cluster that has taken over from a
        // former primary may still need its history.
        node.inner.leadership.current() == Leader::Local
            && !node.is_superseded()
            && !(node.inner.has_standby_of_flag && node.is_standby())
    }

    /// The latest revision to which the retention allows a compaction, if any is known.
    async fn oldest_revision_to_keep(&self) -> Option<i64> {
        let period = match self.retention {
            Retention::Revisions(count) => {
                let store = self.node.store().clone();
                let found = spawn_blocking(move || store.revision_before_last(count));
                return found.await.ok()?;
            }
            Retention::Period(period) => period,
        };

        let node = self.node.clone();
        let recorded = spawn_blocking(move || {
            let mut times = node.inner.revision_times.lock();
            times.revision_older_than(node.store(), period, node.unix_ms())
        });
        // The store reports its own faults.
        let recorded = recorded.await.ok().and_then(Result::ok).flatten();
        recorded.max(self.observer.as_ref()?.old_revision)
    }

    async fn compact(&self, revision: i64) {
        let command = Command::Compact(Compact { revision });
        let deadline = Instant::now() + self.node.limits().request_timeout;
        match self.node.propose(command, deadline).await {
            Ok(outcome) => match outcome.result {
                Ok(_) => tracing::info!(revision, "auto-compaction finished"),
                // A client may have compacted further meanwhile.
                Err(reason) => tracing::info!(revision, %reason, "auto-compaction was rejected"),
            },
            Err(error) => tracing::warn!(%error, revision, "auto-compaction failed"),
        }
    }
}
