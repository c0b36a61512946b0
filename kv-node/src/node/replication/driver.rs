//! Executes the decisions of `failover` while this node leads, and publishes the standby's status.
//!
//! The source (`Upstream`) is the primary cluster or its archive. The fallback of a seeding standby
//! is the state that it had before.

use std::{path::PathBuf, time::Duration};

use kv_core::{Promotion, RevisionSkip, Role, StandbyChange};
use kv_proto::{copies::StandbyState, internals::StandbyStatus};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    copy::StandbyLeader,
    error::ReplicationError,
    failover::{Action, ClusterView, Event, Failover, SourceKind, SourceStatus},
    replicator::Replicator,
    upstream::TransferProgress,
};
use crate::{
    node::{
        Node,
        change_stream::{ArchiveAndStandbyOptions, LastFailure, POLL_INTERVAL, Upstream},
    },
    telemetry::archive_status as metrics,
};

/// Pause after a failure, and between two checks of a former primary.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum stall timeout during a backup download. A source counts its keys before it sends the
/// first byte.
const BACKUP_STALL_TIMEOUT_MIN: Duration = Duration::from_secs(30);

const NOT_FOLLOWING: &str = "its leader lacks --standby-of: give all members the flag";

/// Follows the source while this node leads. Without a source, only executes forced promotions.
/// Full backups are downloaded to `dir`.
pub(crate) async fn run(node: Node, options: ArchiveAndStandbyOptions, dir: PathBuf) {
    loop {
        if options.upstream.is_none() {
            node.wait_for_source(|source| source.is_some()).await;
        }
        let term = node.wait_for_leadership().await;

        if let Some(source) = node.pending_skip() {
            if let Err(error) = node.complete_pending_skip(term, source).await {
                tracing::info!(%error, "cannot skip the revisions that clients may have seen yet");
                sleep(POLL_INTERVAL).await;
            }
            continue;
        }

        let driver = FailoverDriver {
            leader: StandbyLeader {
                node: &node,
                term,
                entry_bytes_max: options.entry_bytes_max,
            },
            upstream: options.upstream.as_ref(),
            started_at: Instant::now(),
            transfer: TransferProgress::default(),
            status: Mutex::default(),
            failure: LastFailure::default(),
        };

        let follow_source = || {
            let replicator = driver
                .upstream
                .map(|upstream| Replicator::new(driver.leader, upstream, &dir, &driver.transfer));
            driver.run_failover(replicator)
        };
        tokio::select! {
            biased;
            () = node.wait_for_source(RevisionSkip::is_pending) => {}
            () = node.report_while_leading(term, || driver.publish_report()) => {}
            () = driver.failure.restart_on_panic("follow the source", follow_source) => {}
        }

        node.inner.archive_and_standby_status.lock().standby = None;
        metrics::record_standby(&StandbyStatus::default());
    }
}

/// The work of one term as the leader.
struct FailoverDriver<'a> {
    leader: StandbyLeader<'a>,
    upstream: Option<&'a Upstream>,
    started_at: Instant,
    transfer: TransferProgress,
    status: Mutex<ReplicationStatus>,
    failure: LastFailure,
}

#[derive(Clone, Default)]
struct ReplicationStatus {
    /// The source's latest revision; `None` until the source has reported one.
    source_revision: Option<i64>,
    /// When the standby was last fully caught up.
    caught_up_at: Option<Timestamp>,
    /// Why the last promotion was abandoned, if it was.
    promotion_error: Option<String>,
    /// Why a forced promotion proceeded without the primary, if it did.
    forced_because: Option<String>,
}

/// One moment, by the monotonic clock and by the wall clock.
#[derive(Clone, Copy)]
struct Timestamp {
    instant: Instant,
    unix_ms: u64,
}

impl Timestamp {
    fn now(node: &Node) -> Timestamp {
        Timestamp {
            instant: Instant::now(),
            unix_ms: node.unix_ms(),
        }
    }
}

impl FailoverDriver<'_> {
    fn cluster_view(&self) -> ClusterView {
        let node = self.leader.node;
        let (source, revision, compacted, is_empty) = node.store().with_state(|state| {
            (
                state.source().copied(),
                state.revision(),
                state.compacted(),
                state.is_unused(),
            )
        });
        let cluster_config = node.cluster_config();
        let source_kind = self.upstream.map(|upstream| match upstream {
            Upstream::Cluster(..) => SourceKind::Cluster,
            Upstream::Archive(_) => SourceKind::Archive,
        });

        ClusterView {
            local_id: node.identity().cluster_id,
            role: Role::from_source(source, revision),
            promotion: Promotion::from_source(source),
            revision,
            is_empty,
            source_kind,
            // A cluster that the `migrate` command fills also has a source. Unlike a standby it has
            // never followed one with `--standby-of`, and unlike a former primary it is not fenced.
            is_migration_target: self.upstream.is_none()
                && !cluster_config.has_followed
                && source.is_some_and(|source| !source.is_fenced()),
            // A fallback that has been compacted can no longer be read.
            has_fallback: cluster_config
                .fallback
                .is_some_and(|fallback| fallback >= compacted),
            // A forced promotion has begun a new lineage, and now only has to be finished.
            is_forcing: cluster_config.is_forcing,
        }
    }

    fn publish_report(&self) {
        let status = self.status.lock().clone();
        let view = self.cluster_view();
        let state = standby_state(&view, status.caught_up_at.is_some());

        let mut report = StandbyStatus::default();
        report.state = state.unwrap_or(StandbyState::Primary).name().to_owned();
        // The source that this cluster is a standby of.
        report.of = self.upstream.map(Upstream::to_string);
        report.revision = view.revision;
        report.error = self
            .divergence_warning(&view)
            .or_else(|| self.failure.get());
        report.promotion_error = status.promotion_error;
        report.forced_because = status.forced_because;
        report.download = self
            .upstream
            .and_then(|upstream| self.transfer.download_status(upstream));

        let should_report_lag = match state {
            None | Some(StandbyState::Primary | StandbyState::Diverged) => false,
            Some(StandbyState::Fenced) => self.upstream.is_some(),
            Some(_) => true,
        };
        if should_report_lag {
            let lag = status
                .caught_up_at
                .map_or(self.started_at, |at| at.instant)
                .elapsed();
            report.lag_ms = u64::try_from(lag.as_millis()).unwrap_or(u64::MAX);
            report.source_revision = status.source_revision;
            report.complete_unix_ms = status.caught_up_at.map(|at| at.unix_ms);
            if report.error.is_none() && self.upstream.is_none() {
                report.error = Some(NOT_FOLLOWING.to_owned());
            }
        }

        metrics::record_standby(&report);
        // Keep reporting after a forced promotion, because the command that requested it still
        // needs the reason.
        let published = (state.is_some() || report.forced_because.is_some()).then_some(report);
        let previous = std::mem::replace(
            &mut self
                .leader
                .node
                .inner
                .archive_and_standby_status
                .lock()
                .standby,
            published,
        );
        if let Some(state) = state
            && previous.is_none_or(|previous| previous.state() != Some(state))
        {
            tracing::info!(
                state = state.name(),
                "the primary or standby role has changed"
            );
        }
    }

    /// The warning that this standby has writes that its source lacks. It comes from the replicated
    /// configuration, so it stays while the source is unreachable.
    fn divergence_warning(&self, view: &ClusterView) -> Option<String> {
        let cluster_config = self.leader.node.cluster_config();
        // `disputed` names a history in which this standby and its source have different writes.
        let is_disputed = cluster_config.disputed? == cluster_config.history.as_ref()?.id;
        (is_disputed && view.role != Role::Primary)
            .then(|| ReplicationError::SourceHasOtherHistory.to_string())
    }

    async fn run_failover(&self, mut replicator: Option<Replicator<'_>>) {
        let node = self.leader.node;
        // A new leader may not have applied the last changes that the previous one has copied.
        while node
            .read_barrier(Instant::now() + node.limits().request_timeout)
            .await
            .is_err()
        {
            sleep(POLL_INTERVAL).await;
        }

        let mut failover = Failover::default();
        loop {
            let view = self.cluster_view();
            let action = failover.decide(&view, self.started_at.elapsed(), rand::random());
            let result = tokio::select! {
                biased;
                result = Box::pin(self.execute_action(&action, &view, replicator.as_mut())) => result,
                () = self.wait_for_stall(&action, &failover) => Ok(Some(Event::Stalled)),
            };

            let pause = self.pause_after(&action, &result);
            if let Some(event) = self.record_result(result) {
                failover.observe(&self.cluster_view(), self.started_at.elapsed(), event);
            }

            // End the pause early if the promotion or the role changes.
            let is_promoting = view.promotion.is_some();
            let is_standby = view.role != Role::Primary;
            let role_changed = node.wait_for_source(|source| {
                Promotion::from_source(source).is_some() != is_promoting
                    || source.is_some() != is_standby
            });
            tokio::select! {
                () = sleep(if is_promoting { pause.min(POLL_INTERVAL) } else { pause }) => {}
                () = role_changed => {}
            }
        }
    }

    /// Returns the event for `Failover`, or `None` if the action produces none. `replicator` is
    /// `None` without `--standby-of`.
    async fn execute_action(
        &self,
        action: &Action,
        view: &ClusterView,
        replicator: Option<&mut Replicator<'_>>,
    ) -> Result<Option<Event>, ReplicationError> {
        assert_action_allowed(action, view);

        let leader = self.leader;
        match (action, replicator) {
            (Action::BecomeStandby, _) => {
                // The ID of the source is not known yet. The first replication step records it.
                let source = Role::SourceUnknown.to_source().expect("it is a standby");
                leader.apply_change(StandbyChange::redirect(source)).await?;
            }
            // As the primary, make sure that the other cluster accepts no writes.
            (Action::Guard, Some(replicator)) => {
                // A primary is always caught up, so that its lag starts at zero when it is fenced.
                self.status.lock().caught_up_at = Some(Timestamp::now(leader.node));
                tokio::select! {
                    result = replicator.prevent_split_brain() => result?,
                    () = leader.node.wait_for_source(|source| source.is_some()) => {}
                }
            }
            // With `recheck_timeline`, first check whether the source has begun a new timeline.
            (Action::Follow { recheck_timeline }, Some(replicator)) => {
                // The flag is set only during a promotion attempt, so any error is outdated.
                if *recheck_timeline {
                    self.status.lock().promotion_error = None;
                }
                return self
                    .follow(replicator, *recheck_timeline)
                    .await
                    .map(|source_status| Some(Event::Replicated(source_status)));
            }
            // `token` identifies this attempt to take over. A conditional fence applies only if the
            // source is still in the same term as primary.
            (Action::Fence { token }, Some(replicator)) => {
                return replicator
                    .fence(*token)
                    .await
                    .map(|is_conditional| Some(Event::FenceSent { is_conditional }));
            }
            (Action::Withdraw, Some(replicator)) => {
                return replicator
                    .withdraw_fence()
                    .await
                    .map(|()| Some(Event::FenceWithdrawn));
            }
            (Action::Promote, _) => leader.promote().await?,
            // Reverting to the fallback writes new revisions, which needs space.
            (Action::Force(_), _)
                if view.has_fallback
                    && leader.node.is_seeding()
                    && leader.node.is_out_of_space() =>
            {
                self.abandon_promotion(view, ReplicationError::NoSpaceForFallback.to_string())
                    .await?;
            }
            (Action::Force(reason), _) => {
                tracing::warn!(
                    why = reason,
                    revision = view.revision,
                    "taking over by force: later writes of the primary are missing"
                );
                self.status.lock().forced_because = Some(reason.clone());
                leader.force_promotion().await?;
            }
            (Action::FinishForcing, _) => leader.finish_forced_promotion().await?,
            (Action::Abandon(reason), _) => self.abandon_promotion(view, reason.clone()).await?,
            (Action::Wait, _) | (_, None) => {}
        }
        Ok(None)
    }

    /// Copies the next changes, and updates the status.
    async fn follow(
        &self,
        replicator: &mut Replicator<'_>,
        recheck_timeline: bool,
    ) -> Result<SourceStatus, ReplicationError> {
        let node = self.leader.node;
        let started_at = Timestamp::now(node);
        let source_status = replicator.replicate_next(recheck_timeline).await?;

        let mut status = self.status.lock();
        status.source_revision = source_status.revision.or(status.source_revision);
        status.forced_because = None;
        // A fenced cluster never counts as caught up: no cluster accepts writes until its successor
        // takes over, and the growing lag makes the alert fire.
        if source_status.is_caught_up
            && source_status.stale_reason.is_none()
            && !matches!(node.role(), Role::Fenced { .. })
        {
            status.caught_up_at = Some(started_at);
        }
        Ok(source_status)
    }

    async fn abandon_promotion(
        &self,
        view: &ClusterView,
        reason: String,
    ) -> Result<(), ReplicationError> {
        tracing::warn!(why = reason, "the promotion was abandoned");
        self.status.lock().promotion_error = Some(reason);
        self.publish_report();

        let promotion_id = view.promotion.map_or(0, Promotion::id);
        self.leader
            .apply_change(StandbyChange::Abandon { id: promotion_id })
            .await
    }

    /// Resolves once an action that depends on the source has made no progress within its timeout.
    /// The source may never answer.
    async fn wait_for_stall(&self, action: &Action, failover: &Failover) {
        let needs_source = matches!(
            action,
            Action::Follow { .. } | Action::Fence { .. } | Action::Withdraw
        );
        let Some(upstream) = self.upstream.filter(|_| needs_source) else {
            return std::future::pending().await;
        };

        let progress = || {
            let transferred = self.transfer.total_progress(upstream);
            test_only_bug!("force-gives-up-on-slow-download" => let transferred = 0);
            (transferred, self.leader.node.store().revision())
        };
        let mut last_progress = progress();
        let mut last_progress_at = Instant::now();

        loop {
            sleep(POLL_INTERVAL).await;
            let current_progress = progress();
            if current_progress != last_progress {
                last_progress = current_progress;
                last_progress_at = Instant::now();
            }

            let timeout_min = if self.transfer.download_status(upstream).is_some() {
                BACKUP_STALL_TIMEOUT_MIN
            } else {
                Duration::ZERO
            };
            if last_progress_at.elapsed() >= failover.timeout(&self.cluster_view()).max(timeout_min)
            {
                return;
            }
        }
    }

    /// Records any error for the status, and converts the result into an event for [`Failover`].
    fn record_result(&self, result: Result<Option<Event>, ReplicationError>) -> Option<Event> {
        let event = result.unwrap_or_else(|error| {
            Some(Event::Failed {
                reason: error.to_string(),
                is_permanent: error.is_permanent(),
            })
        });

        let failure = match &event {
            Some(
                Event::Failed { reason, .. }
                | Event::Replicated(SourceStatus {
                    stale_reason: Some(reason),
                    ..
                }),
            ) => Err(reason.as_str()),
            Some(Event::Stalled) => {
                Err("the source does not answer, or this cluster is slow to store its changes")
            }
            _ => Ok(()),
        };
        self.failure.record("follow the source", failure);
        event
    }

    fn pause_after(
        &self,
        action: &Action,
        result: &Result<Option<Event>, ReplicationError>,
    ) -> Duration {
        match (action, result) {
            (Action::Guard, _) | (_, Err(_)) => RETRY_INTERVAL,
            (Action::Wait, _) => POLL_INTERVAL,
            (_, Ok(Some(Event::Replicated(source_status)))) if source_status.is_caught_up => {
                self.upstream.map_or(POLL_INTERVAL, Upstream::poll_interval)
            }
            _ => Duration::ZERO,
        }
    }
}

fn assert_action_allowed(action: &Action, view: &ClusterView) {
    if matches!(action, Action::Promote | Action::Force(_)) {
        assert!(
            view.promotion.is_some(),
            "a promotion is requested through the log"
        );
        assert!(!view.is_empty, "an empty standby is never promoted");
    }
    if matches!(action, Action::Force(_)) {
        assert_eq!(
            view.promotion,
            Some(Promotion::Forced),
            "only a forced promotion may lose writes"
        );
    }
}

/// The state shown in the status; `None` if the cluster takes no part in failover.
fn standby_state(view: &ClusterView, has_caught_up: bool) -> Option<StandbyState> {
    Some(match view.role {
        Role::Primary if view.source_kind.is_none() => return None,
        Role::Primary => StandbyState::Primary,
        _ if view.is_migration_target => return None,
        Role::Diverged { .. } => StandbyState::Diverged,
        _ if view.promotion.is_some() && view.source_kind.is_some() => StandbyState::Promoting,
        Role::Fenced { .. } => StandbyState::Fenced,
        // `Succeeded` is a former primary whose successor has taken over. Without `--standby-of`,
        // it cannot follow that successor.
        Role::Succeeded { .. } if view.source_kind.is_none() => StandbyState::Fenced,
        Role::Seeding { .. } => StandbyState::Seeding,
        _ if view.is_empty && !has_caught_up => StandbyState::Seeding,
        _ => StandbyState::Following,
    })
}
