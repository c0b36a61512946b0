//! Executes the decisions of `failover` while this node leads, and publishes the standby's status.

use std::{path::PathBuf, time::Duration};

use kv_core::{
    StandbyChange,
    internals::{Promotion, Role},
};
use kv_proto::copies::{self, StandbyState};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    copy::Leader,
    error::ReplicationError,
    failover::{Action, Event, Failover, SourceKind, SourceStatus, View},
    replicator::Replicator,
    upstream::Transfer,
};
use crate::{
    node::{
        Node,
        change_stream::{CopyOptions, LastFailure, POLL_INTERVAL, Upstream},
    },
    telemetry::archive_status as metrics,
};

/// Pause after a failure, and between two checks of a former primary.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Minimum stall timeout during a backup download. A source counts its keys before it sends the
/// first byte.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(30);

const NOT_FOLLOWING: &str = "its leader lacks --standby-of: give all members the flag";

/// Follows the source while this node leads. Without a source, only executes forced promotions.
/// Full backups are downloaded to `dir`.
pub(crate) async fn run(node: Node, options: CopyOptions, dir: PathBuf) {
    loop {
        if options.upstream.is_none() {
            node.until_source(|source| source.is_some()).await;
        }
        let term = node.next_own_term().await;
        let driver = Driver {
            leader: Leader {
                node: &node,
                term,
                entry_bytes_max: options.entry_bytes_max,
            },
            upstream: options.upstream.as_ref(),
            began: Instant::now(),
            transfer: Transfer::default(),
            status: Mutex::default(),
            failure: LastFailure::default(),
        };
        let replicator =
            |upstream| Replicator::new(driver.leader, upstream, &dir, &driver.transfer);
        let lead = || driver.lead(driver.upstream.map(replicator));
        tokio::select! {
            () = node.while_leading(term, || driver.report()) => {}
            () = driver.failure.restart_on_panic("follow the source", lead) => {}
        }
        node.inner.copies.lock().standby = None;
        metrics::standby(&copies::Standby::default());
    }
}

/// The work of one term as the leader.
struct Driver<'a> {
    leader: Leader<'a>,
    upstream: Option<&'a Upstream>,
    began: Instant,
    transfer: Transfer,
    status: Mutex<Status>,
    failure: LastFailure,
}

#[derive(Clone, Default)]
struct Status {
    source_revision: Option<i64>,
    /// When the standby was last fully caught up, by the monotonic clock and in Unix milliseconds.
    complete: Option<(Instant, u64)>,
    promotion_error: Option<String>,
    forced_because: Option<String>,
}

impl Driver<'_> {
    fn view(&self) -> View {
        let node = self.leader.node;
        let (source, revision, compacted, is_unused) = node.store().with_state(|state| {
            (
                state.source().copied(),
                state.revision(),
                state.compacted(),
                state.is_unused(),
            )
        });
        let cluster_config = node.cluster_config();
        let kind = |upstream: &Upstream| match upstream {
            Upstream::Cluster(..) => SourceKind::Cluster,
            Upstream::Archive(_) => SourceKind::Archive,
        };
        View {
            own_id: node.identity().cluster_id,
            role: Role::from_source(source, revision),
            promotion: Promotion::from_source(source),
            revision,
            is_unused,
            source: self.upstream.map(kind),
            is_migrating: self.upstream.is_none()
                && !cluster_config.has_followed
                && source.is_some_and(|source| !source.is_fenced()),
            has_fallback: cluster_config
                .fallback
                .is_some_and(|fallback| fallback >= compacted),
            is_forcing: cluster_config.is_forcing,
        }
    }

    fn report(&self) {
        let status = self.status.lock().clone();
        let view = self.view();
        let state = state_of(&view, status.complete.is_some());
        let mut report = copies::Standby::default();
        report.state = state.unwrap_or(StandbyState::Primary).name().to_owned();
        report.of = self.upstream.map(Upstream::to_string);
        report.revision = view.revision;
        report.error = self.stored_dispute(&view).or_else(|| self.failure.get());
        report.promotion_error = status.promotion_error;
        report.forced_because = status.forced_because;
        report.download = self
            .upstream
            .and_then(|upstream| self.transfer.download(upstream));
        let lags = match state {
            None | Some(StandbyState::Primary | StandbyState::Diverged) => false,
            Some(StandbyState::Fenced) => self.upstream.is_some(),
            Some(_) => true,
        };
        if lags {
            let lag = status.complete.map_or(self.began, |(at, _)| at).elapsed();
            report.lag_ms = u64::try_from(lag.as_millis()).unwrap_or(u64::MAX);
            report.source_revision = status.source_revision;
            report.complete_unix_ms = status.complete.map(|(_, unix_ms)| unix_ms);
            report.error = report
                .error
                .or(self.upstream.is_none().then(|| NOT_FOLLOWING.to_owned()));
        }
        metrics::standby(&report);
        // Keep reporting after a forced promotion, because the command that requested it still
        // needs the reason.
        let shown = (state.is_some() || report.forced_because.is_some()).then_some(report);
        let before = std::mem::replace(&mut self.leader.node.inner.copies.lock().standby, shown);
        if let Some(state) =
            state.filter(|state| before.is_none_or(|before| before.state() != Some(*state)))
        {
            tracing::info!(
                state = state.name(),
                "the primary or standby role has changed"
            );
        }
    }

    /// The warning that this standby may have the only copy. It stays while the source is
    /// unreachable.
    fn stored_dispute(&self, view: &View) -> Option<String> {
        let cluster_config = self.leader.node.cluster_config();
        let is_disputed = cluster_config.disputed? == cluster_config.history.as_ref()?.id;
        (is_disputed && view.role != Role::Primary)
            .then(|| ReplicationError::OtherHistory.to_string())
    }

    async fn lead(&self, mut replicator: Option<Replicator<'_>>) {
        let node = self.leader.node;
        // A new leader may not have applied the last copy of the previous one.
        while node
            .read_barrier(Instant::now() + node.limits().request_timeout)
            .await
            .is_err()
        {
            sleep(POLL_INTERVAL).await;
        }
        let mut failover = Failover::default();
        loop {
            let before = self.view();
            let action = failover.decide(&before, self.began.elapsed(), rand::random());
            let performed = tokio::select! {
                biased;
                performed = Box::pin(self.perform(&action, &before, replicator.as_mut())) => performed,
                () = self.stall(&action, &failover) => Ok(Some(Event::Stalled)),
            };
            let pause = self.pause(&action, &performed);
            if let Some(event) = self.note(performed) {
                failover.observe(&self.view(), self.began.elapsed(), event);
            }
            let is_promoting = before.promotion.is_some();
            let is_changed = |source| {
                (Promotion::from_source(source).is_some(), source.is_some())
                    != (is_promoting, before.role != Role::Primary)
            };
            tokio::select! {
                () = sleep(if is_promoting { pause.min(POLL_INTERVAL) } else { pause }) => {}
                () = node.until_source(is_changed) => {}
            }
        }
    }

    async fn perform(
        &self,
        action: &Action,
        view: &View,
        replicator: Option<&mut Replicator<'_>>,
    ) -> Result<Option<Event>, ReplicationError> {
        if matches!(action, Action::Promote | Action::Force(_)) {
            assert!(
                view.promotion.is_some(),
                "a promotion is requested through the log"
            );
            assert!(!view.is_unused, "an empty standby is never promoted");
        }
        if matches!(action, Action::Force(_)) {
            assert_eq!(
                view.promotion,
                Some(Promotion::Forced),
                "only a forced promotion may lose writes"
            );
        }
        let leader = self.leader;
        match (action, replicator) {
            (Action::BecomeStandby, _) => {
                let source = Role::Unidentified.to_source().expect("it is a standby");
                leader.change(StandbyChange::redirect(source)).await?;
            }
            (Action::Guard, Some(replicator)) => {
                // A primary lacks nothing, so its lag begins when it is fenced.
                self.status.lock().complete = Some((Instant::now(), leader.node.unix_ms()));
                tokio::select! {
                    guarded = replicator.guard() => guarded?,
                    () = leader.node.until_source(|source| source.is_some()) => {}
                }
            }
            (Action::Follow { recheck_timeline }, Some(replicator)) => {
                if *recheck_timeline {
                    self.status.lock().promotion_error = None;
                }
                return self
                    .follow(replicator, *recheck_timeline)
                    .await
                    .map(|heard| Some(Event::Followed(heard)));
            }
            (Action::Fence { token }, Some(replicator)) => {
                return replicator
                    .fence(*token)
                    .await
                    .map(|is_conditional| Some(Event::Fenced { is_conditional }));
            }
            (Action::Withdraw, Some(replicator)) => {
                return replicator.withdraw().await.map(|()| Some(Event::Withdrawn));
            }
            (Action::Promote, _) => leader.promote().await?,
            (Action::Force(_), _)
                if view.has_fallback
                    && leader.node.is_seeding()
                    && leader.node.is_out_of_space() =>
            {
                self.abandon(view, ReplicationError::NoSpace.to_string())
                    .await?;
            }
            (Action::Force(why), _) => {
                tracing::warn!(
                    why,
                    revision = view.revision,
                    "taking over by force: later writes of the primary are missing"
                );
                self.status.lock().forced_because = Some(why.clone());
                leader.force().await?;
            }
            (Action::FinishForcing, _) => leader.finish_forcing().await?,
            (Action::Abandon(why), _) => self.abandon(view, why.clone()).await?,
            (Action::Wait, _) | (_, None) => {}
        }
        Ok(None)
    }

    async fn follow(
        &self,
        replicator: &mut Replicator<'_>,
        recheck_timeline: bool,
    ) -> Result<SourceStatus, ReplicationError> {
        let node = self.leader.node;
        let began = (Instant::now(), node.unix_ms());
        let heard = replicator.step(recheck_timeline).await?;
        let mut status = self.status.lock();
        status.source_revision = heard.revision.or(status.source_revision);
        status.forced_because = None;
        // Until the successor takes over, no cluster accepts writes. The lag grows, so that the
        // alert fires.
        if heard.is_complete
            && heard.left_behind.is_none()
            && !matches!(node.role(), Role::Fenced { .. })
        {
            status.complete = Some(began);
        }
        Ok(heard)
    }

    async fn abandon(&self, view: &View, why: String) -> Result<(), ReplicationError> {
        tracing::warn!(why, "the promotion was abandoned");
        self.status.lock().promotion_error = Some(why);
        self.report();
        let id = view.promotion.map_or(0, Promotion::id);
        self.leader.change(StandbyChange::Abandon { id }).await
    }

    /// Resolves once an action that depends on the source has made no progress within its timeout.
    /// The source may never answer.
    async fn stall(&self, action: &Action, failover: &Failover) {
        let Some(upstream) = self.upstream.filter(|_| {
            matches!(
                action,
                Action::Follow { .. } | Action::Fence { .. } | Action::Withdraw
            )
        }) else {
            return std::future::pending().await;
        };
        let progress = || {
            let moved = self.transfer.moved(upstream);
            planted!("force-gives-up-on-slow-download" => let moved = 0);
            (moved, self.leader.node.store().revision())
        };
        let mut last = progress();
        let mut moved_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            if std::mem::replace(&mut last, progress()) != last {
                moved_at = Instant::now();
            }
            let least = if self.transfer.download(upstream).is_some() {
                BACKUP_TIMEOUT
            } else {
                Duration::ZERO
            };
            if moved_at.elapsed() >= failover.timeout(&self.view()).max(least) {
                return;
            }
        }
    }

    /// Records any error for the status, and converts the result into an event for [`Failover`].
    fn note(&self, performed: Result<Option<Event>, ReplicationError>) -> Option<Event> {
        let event = performed.unwrap_or_else(|error| {
            Some(Event::Failed {
                why: error.to_string(),
                is_lasting: error.is_lasting(),
            })
        });
        let failure = match &event {
            Some(
                Event::Failed { why, .. }
                | Event::Followed(SourceStatus {
                    left_behind: Some(why),
                    ..
                }),
            ) => Err(why.as_str()),
            Some(Event::Stalled) => {
                Err("the source does not answer, or this cluster is slow to store its changes")
            }
            _ => Ok(()),
        };
        self.failure.note("follow the source", failure);
        event
    }

    fn pause(
        &self,
        action: &Action,
        performed: &Result<Option<Event>, ReplicationError>,
    ) -> Duration {
        match (action, performed) {
            (Action::Guard, _) | (_, Err(_)) => RETRY_PAUSE,
            (Action::Wait, _) => POLL_INTERVAL,
            (_, Ok(Some(Event::Followed(heard)))) if heard.is_complete => {
                self.upstream.map_or(POLL_INTERVAL, Upstream::pause)
            }
            _ => Duration::ZERO,
        }
    }
}

/// The state shown in the status; `None` if the cluster takes no part in failover.
fn state_of(view: &View, was_complete: bool) -> Option<StandbyState> {
    Some(match view.role {
        Role::Primary => view.source.map(|_| StandbyState::Primary)?,
        _ if view.is_migrating => return None,
        Role::Diverged { .. } => StandbyState::Diverged,
        _ if view.promotion.is_some() && view.source.is_some() => StandbyState::Promoting,
        Role::Fenced { .. } => StandbyState::Fenced,
        Role::Succeeded { .. } if view.source.is_none() => StandbyState::Fenced,
        Role::Seeding { .. } => StandbyState::Seeding,
        _ if view.is_unused && !was_complete => StandbyState::Seeding,
        _ => StandbyState::Following,
    })
}
