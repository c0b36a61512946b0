//! The failover state machine, which chooses the leader's next action. No I/O and no clock;
//! `transcripts/` shows its decisions.
//!
//! A promotion is requested through the log, so it survives a change of the leader, and no copied
//! data can be applied after it.
//!
//! **Without force**, this cluster accepts writes only once the stream of changes shows that the
//! primary has stopped for this attempt. It therefore has every write, and the two clusters never
//! accept writes at the same time. Meanwhile each cluster is a standby of the other, and the fenced
//! one copies nothing until it has seen the other as the primary.
//!
//! **With force**, it first tries the same. If that fails, it begins a new lineage, which tells
//! the old primary that it has been replaced.
//!
//! **Every attempt ends.** Only a new revision restarts its timeout, and it catches up only to the
//! revision that the source had when the attempt began.
//!
//! A primary term is the time during which one cluster is the primary. A fence names the term that
//! it is meant for, so a late one has no effect.

#[cfg(test)]
mod tests;

use std::time::Duration;

use kv_core::{Promotion, Role};

/// A planned promotion, one without force, is given up after this time without progress.
const PLANNED_TIMEOUT: Duration = Duration::from_secs(15);
/// A forced promotion stops waiting for the primary after this time without progress.
const FORCED_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces [`FORCED_TIMEOUT`] if the source is an archive that may contain more changes.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Stall timeout of a step while no promotion is requested. It only catches steps that hang.
const FOLLOWING_TIMEOUT: Duration = Duration::from_secs(120);
/// Stall timeout of a step that was already running when the promotion was requested.
const EARLIER_STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// An attempt times out only after this many failed steps, so that a step that fails after a long
/// download is still retried.
const FAILURES_BEFORE_TIMEOUT: u32 = 3;

/// What `--standby-of` names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceKind {
    Cluster,
    Archive,
}

/// The replicated state, and the flags of this leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClusterView {
    pub local_id: u64,
    pub role: Role,
    pub promotion: Option<Promotion>,
    pub revision: i64,
    /// Whether no key, lease or user was ever written.
    pub is_empty: bool,
    /// `None` if this leader was started without `--standby-of`.
    pub source_kind: Option<SourceKind>,
    /// Whether the `migrate` command fills and promotes this cluster.
    pub is_migration_target: bool,
    /// Whether a seeding standby can still revert to the state that it had before seeding.
    pub has_fallback: bool,
    /// Whether a forced promotion has begun a new lineage, and now only has to be finished.
    pub is_forcing: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Wait,
    /// Makes a new cluster a standby.
    BecomeStandby,
    /// As the primary: makes sure that the other cluster accepts no writes.
    Guard,
    /// Copies the next changes. With `recheck_timeline`, first checks whether the source has begun
    /// a new timeline.
    Follow {
        recheck_timeline: bool,
    },
    /// Asks the primary to stop its writes.
    Fence {
        token: u32,
    },
    /// Withdraws the fence if possible, so that it cannot stop the primary later.
    Withdraw,
    /// Starts to accept writes. The standby has all of the primary's writes.
    Promote,
    /// Starts to accept writes although some of the primary's may be missing, for the given reason.
    Force(String),
    /// Finishes what [`Action::Force`] has begun.
    FinishForcing,
    /// Gives the promotion up, for this reason.
    Abandon(String),
}

/// The state of the source, as a replication step has observed it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SourceStatus {
    /// The source's latest revision; `None` if the step did not learn it.
    pub revision: Option<i64>,
    /// Whether the standby has caught up with the source.
    pub is_caught_up: bool,
    /// The source's role after the last changes, if they were applied.
    pub role: Option<Role>,
    /// Why the source will send no more changes, although another cluster has newer ones.
    pub stale_reason: Option<String>,
}

/// How an action has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    /// An [`Action::Follow`] has succeeded.
    Replicated(SourceStatus),
    /// A fence `is_conditional` if it names a primary term, and so cannot stop a later primary.
    FenceSent {
        is_conditional: bool,
    },
    FenceWithdrawn,
    /// The action has failed. The failure `is_permanent` if a retry cannot help.
    Failed {
        reason: String,
        is_permanent: bool,
    },
    /// The action was cancelled, because it made no progress for [`Failover::timeout`].
    Stalled,
}

/// `Ok` if the primary has stopped and this cluster has all its writes, and otherwise the reason.
type HandoverResult = Result<(), String>;

#[derive(Debug, Clone, PartialEq, Eq)]
enum PromotionStage {
    Starting,
    /// Copying up to `target`, the source's revision when the attempt began. It is `None` until the
    /// source has reported a revision.
    CatchingUp {
        target: Option<i64>,
    },
    Fencing,
    /// Copying until the stream shows the fence, which must come soon after `target`, the source's
    /// revision after fencing. It is `None` until the source has reported a revision.
    Draining {
        target: Option<i64>,
    },
    /// Withdrawing the request to fence, so that it cannot stop a later primary.
    Withdrawing(HandoverResult),
    /// Only the final action remains.
    Decided(HandoverResult),
}

/// One attempt at a promotion. It is only in the leader's memory: the next leader begins a new one.
#[derive(Debug)]
struct PromotionAttempt {
    promotion: Promotion,
    /// Identifies the fence of this attempt.
    token: u32,
    stage: PromotionStage,
    /// The revision of this cluster after the last action.
    revision: i64,
    last_progress_at: Duration,
    /// The number of failed steps since `last_progress_at`. `last_failure` is the cause of the last
    /// one.
    failures: u32,
    last_failure: Option<String>,
    /// Whether the source has nothing more that could be read.
    is_source_exhausted: bool,
    is_fence_conditional: bool,
}

/// The failover state of one leader.
#[derive(Debug, Default)]
pub(super) struct Failover {
    attempt: Option<PromotionAttempt>,
}

impl Failover {
    /// The next action. `now` is monotonic. `token` is random, and identifies the fence if a new
    /// attempt begins.
    pub(super) fn decide(&mut self, view: &ClusterView, now: Duration, token: u32) -> Action {
        let promotion = view.promotion.filter(|_| view.role != Role::Primary);
        // Drop the attempt if its promotion has ended or was replaced by another request.
        self.attempt
            .take_if(|attempt| Some(attempt.promotion) != promotion);

        let may_follow = view.source_kind.is_some() && !matches!(view.role, Role::Diverged { .. });
        match (view.role, promotion) {
            (Role::Primary, _) if view.source_kind.is_none() => Action::Wait,
            (Role::Primary, _) if view.is_empty => Action::BecomeStandby,
            (Role::Primary, _) => Action::Guard,
            _ if view.is_forcing => Action::FinishForcing,
            (_, None) if may_follow => Action::Follow {
                recheck_timeline: false,
            },
            (_, None) => Action::Wait,
            (_, Some(Promotion::Planned(_))) if view.is_migration_target => Action::Wait,
            (_, Some(promotion)) if !may_follow => {
                let reason = if view.source_kind.is_none() {
                    "its leader has no --standby-of"
                } else {
                    "this cluster follows nothing"
                };
                final_action(view, promotion, Err(reason.to_owned()))
            }
            (_, Some(promotion)) => {
                let attempt = self
                    .attempt
                    .get_or_insert_with(|| PromotionAttempt::new(promotion, token, view, now));
                attempt.next_action(view)
            }
        }
    }

    /// Records the outcome of the last action. `view` is the state after the action.
    pub(super) fn observe(&mut self, view: &ClusterView, now: Duration, event: Event) {
        if let Some(attempt) = &mut self.attempt {
            attempt.observe(view, now, event);
        }
    }

    /// How long an action may make no progress. The result changes if a promotion is requested
    /// while the action runs.
    pub(super) fn timeout(&self, view: &ClusterView) -> Duration {
        match (view.promotion, &self.attempt) {
            (None, _) => FOLLOWING_TIMEOUT,
            (Some(_), None) => EARLIER_STEP_TIMEOUT,
            (Some(promotion), Some(attempt)) => {
                promotion_timeout(promotion, view, attempt.is_source_exhausted)
            }
        }
    }
}

fn promotion_timeout(
    promotion: Promotion,
    view: &ClusterView,
    is_source_exhausted: bool,
) -> Duration {
    match promotion {
        Promotion::Planned(_) => PLANNED_TIMEOUT,
        Promotion::Forced
            if view.source_kind == Some(SourceKind::Archive) && !is_source_exhausted =>
        {
            ARCHIVE_TIMEOUT
        }
        Promotion::Forced => FORCED_TIMEOUT,
    }
}

/// The action that ends an attempt.
fn final_action(view: &ClusterView, promotion: Promotion, handover: HandoverResult) -> Action {
    let is_seeding = matches!(view.role, Role::Seeding { .. });
    match (handover, promotion) {
        _ if view.is_empty || (is_seeding && !view.has_fallback) => {
            Action::Abandon("it has no complete copy yet".to_owned())
        }
        (Ok(()), _) => Action::Promote,
        (Err(reason), Promotion::Forced) => Action::Force(reason),
        (Err(reason), Promotion::Planned(_)) => Action::Abandon(reason),
    }
}

impl PromotionAttempt {
    fn new(
        promotion: Promotion,
        token: u32,
        view: &ClusterView,
        now: Duration,
    ) -> PromotionAttempt {
        PromotionAttempt {
            promotion,
            token,
            stage: PromotionStage::Starting,
            revision: view.revision,
            last_progress_at: now,
            failures: 0,
            last_failure: None,
            is_source_exhausted: false,
            is_fence_conditional: false,
        }
    }

    fn next_action(&self, view: &ClusterView) -> Action {
        match &self.stage {
            PromotionStage::Starting => {
                let recheck_timeline = true;
                test_only_bug!("promotion-misses-new-timeline" => let recheck_timeline = false);
                Action::Follow { recheck_timeline }
            }
            PromotionStage::CatchingUp { .. } => Action::Follow {
                recheck_timeline: false,
            },
            // Recheck the timeline until the source has answered once after the fence.
            PromotionStage::Draining { target } => Action::Follow {
                recheck_timeline: target.is_none(),
            },
            PromotionStage::Fencing => Action::Fence { token: self.token },
            PromotionStage::Withdrawing(_) => Action::Withdraw,
            PromotionStage::Decided(handover) => {
                final_action(view, self.promotion, handover.clone())
            }
        }
    }

    fn observe(&mut self, view: &ClusterView, now: Duration, event: Event) {
        let previous_revision = std::mem::replace(&mut self.revision, view.revision);
        // A primary that never sees the fence keeps writing, so revisions beyond the target do not
        // count as progress.
        let is_past_drain_target = match self.stage {
            PromotionStage::Draining {
                target: Some(target),
            } => previous_revision >= target,
            _ => false,
        };
        if view.revision > previous_revision && !is_past_drain_target {
            self.record_progress(now);
        }
        if self.stage == PromotionStage::Starting {
            self.stage = PromotionStage::CatchingUp { target: None };
        }

        let has_stalled = event == Event::Stalled;
        match event {
            Event::Replicated(source) => self.observe_source(view, now, source),
            Event::FenceSent { is_conditional } => {
                self.is_fence_conditional = is_conditional;
                self.enter_stage(PromotionStage::Draining { target: None }, now);
            }
            Event::FenceWithdrawn => self.end_withdrawal(),
            Event::Failed { .. } | Event::Stalled if self.may_skip_withdrawal() => {
                self.end_withdrawal()
            }
            Event::Failed {
                reason,
                is_permanent,
            } => {
                test_only_bug!("failing-step-counts-as-progress" => self.record_progress(now));
                self.is_source_exhausted |= is_permanent;
                self.record_failure(Some(reason));
            }
            Event::Stalled => self.record_failure(self.last_failure.clone()),
        }

        let timeout = promotion_timeout(self.promotion, view, self.is_source_exhausted);
        let has_timed_out = self.failures >= FAILURES_BEFORE_TIMEOUT
            && now.saturating_sub(self.last_progress_at) >= timeout;
        if has_stalled || has_timed_out {
            self.handle_timeout(now, timeout);
        }
    }

    fn observe_source(&mut self, view: &ClusterView, now: Duration, source: SourceStatus) {
        self.is_source_exhausted = source.is_caught_up;
        let expected_fence = Role::Fenced {
            successor_id: view.local_id,
            token: self.token,
        };

        match &mut self.stage {
            PromotionStage::Draining { .. } if source.role == Some(expected_fence) => {
                self.enter_stage(PromotionStage::Withdrawing(Ok(())), now)
            }
            _ if source.stale_reason.is_some() => self.record_failure(source.stale_reason),
            // A fenced cluster must not fence its source: with both fenced, neither could tell
            // which has the last writes.
            PromotionStage::CatchingUp { .. } if matches!(view.role, Role::Fenced { .. }) => {
                self.record_failure(Some(
                    "the other cluster has not finished taking over from this one, so promote that one"
                        .to_owned(),
                ));
            }
            PromotionStage::CatchingUp { target } => {
                *target = target.or(source.revision);
                // Changes of leases and users create no revision, so more of them can follow the
                // source's last revision. The target is complete only once the source is beyond it.
                let has_passed_target = target.is_some_and(|target| {
                    target <= view.revision && Some(target) < source.revision
                });
                if source.is_caught_up || has_passed_target {
                    // An empty standby cannot take over, so it must not stop the primary.
                    // `final_action` abandons the promotion.
                    let stage = if view.is_empty {
                        PromotionStage::Decided(Ok(()))
                    } else {
                        PromotionStage::Fencing
                    };
                    self.enter_stage(stage, now);
                }
            }
            PromotionStage::Draining { target } => {
                *target = target.or(source.revision);
                // The fence should have appeared by now, so this step counts as failed.
                if source.is_caught_up || target.is_some_and(|target| target < view.revision) {
                    self.record_failure(None);
                }
            }
            _ => {}
        }
    }

    fn record_progress(&mut self, now: Duration) {
        self.last_progress_at = now;
        self.failures = 0;
        self.last_failure = None;
    }

    fn enter_stage(&mut self, stage: PromotionStage, now: Duration) {
        self.stage = stage;
        self.record_progress(now);
    }

    /// Counts a failed step. Without a `reason`, a timeout reports that the primary has not
    /// answered.
    fn record_failure(&mut self, reason: Option<String>) {
        self.failures += 1;
        self.last_failure = reason;
    }

    /// Whether a withdrawal is under way whose failure can be ignored, because the remaining fence
    /// is harmless, or because the handover has failed anyway.
    fn may_skip_withdrawal(&self) -> bool {
        match &self.stage {
            PromotionStage::Withdrawing(handover) => self.is_fence_conditional || handover.is_err(),
            _ => false,
        }
    }

    fn end_withdrawal(&mut self) {
        if let PromotionStage::Withdrawing(handover) = &self.stage {
            self.stage = PromotionStage::Decided(handover.clone());
        }
    }

    /// Gives up the current stage. If a fence may have been sent, it is withdrawn before the
    /// attempt ends.
    fn handle_timeout(&mut self, now: Duration, timeout: Duration) {
        let reason = self.last_failure.take().unwrap_or_else(|| {
            format!(
                "the primary has not answered within {} s",
                timeout.as_secs()
            )
        });

        match self.stage {
            PromotionStage::Starting | PromotionStage::CatchingUp { .. } => {
                self.stage = PromotionStage::Decided(Err(reason))
            }
            PromotionStage::Fencing | PromotionStage::Draining { .. } => self.enter_stage(
                PromotionStage::Withdrawing(Err(format!("{reason}. It may reject writes by now"))),
                now,
            ),
            PromotionStage::Withdrawing(_) => {
                self.stage = PromotionStage::Decided(Err(format!(
                    "{reason}. The primary rejects writes now"
                )))
            }
            PromotionStage::Decided(_) => {}
        }
    }
}
