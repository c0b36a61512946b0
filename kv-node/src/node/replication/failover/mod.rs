//! The failover state machine, which chooses the leader's next action. No I/O and no clock;
//! `transcripts/` shows its decisions.
//!
//! A promotion is requested through the log, so it survives a change of the leader, and no copy can
//! arrive after it.
//!
//! **Without force**, this cluster accepts writes only once the stream shows that the primary has
//! stopped for this very attempt: so it has every write, and the two never accept writes at the
//! same time. Meanwhile each cluster is a standby of the other, and the fenced one copies nothing
//! until it has seen the other as the primary.
//!
//! **With force**, it tries the same, and otherwise skips to the next epoch, by which the old
//! primary knows that it has been replaced.
//!
//! **Every attempt ends.** Only a new revision restarts its timeout, and it catches up only with
//! what the source had when it began.
//!
//! An epoch begins at a multiple of 10^12 revisions. A fence names the primary term that it is
//! meant for, so a fence that arrives late has no effect.

#[cfg(test)]
mod tests;

use std::time::Duration;

use kv_core::internals::{Promotion, Role};

/// A planned promotion is given up after this time without progress.
const PLANNED_TIMEOUT: Duration = Duration::from_secs(15);
/// A forced promotion stops waiting for the primary after this time without progress.
const FORCED_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces [`FORCED_TIMEOUT`] if the source is an archive that may contain more changes.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Stall timeout of a step while no promotion is requested. It only catches steps that hang.
const FOLLOWING_TIMEOUT: Duration = Duration::from_secs(120);
/// Stall timeout of a step that was already running when the promotion was requested.
const EARLIER_STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// Failed steps after which an attempt may time out. A step that fails after a long download is
/// thus retried.
const FAILURES_MAX: u32 = 3;

/// What `--standby-of` names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceKind {
    Cluster,
    Archive,
}

/// The replicated state, and the flags of this leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct View {
    pub own_id: u64,
    pub role: Role,
    pub promotion: Option<Promotion>,
    pub revision: i64,
    /// Whether nothing was ever written.
    pub is_unused: bool,
    pub source: Option<SourceKind>,
    /// Whether `migrate` fills and promotes this cluster.
    pub is_migrating: bool,
    /// Whether a seeding standby still has the state that it had before.
    pub has_fallback: bool,
    /// Whether a forced promotion has already left the source's lineage.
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
    /// The source's latest revision.
    pub revision: Option<i64>,
    /// Whether the standby has caught up with the source.
    pub is_complete: bool,
    /// The source's role after the last changes, if they were applied.
    pub role: Option<Role>,
    /// Why the source will send no more changes, although another cluster has newer ones.
    pub left_behind: Option<String>,
}

/// How an action has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    Followed(SourceStatus),
    /// The fence was sent. It `is_conditional` if it names a primary term, and so cannot stop a
    /// later primary.
    Fenced {
        is_conditional: bool,
    },
    Withdrawn,
    /// The action has failed. The failure `is_lasting` if a retry cannot help.
    Failed {
        why: String,
        is_lasting: bool,
    },
    /// The action was cancelled, because it made no progress for [`Failover::timeout`].
    Stalled,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    Starting,
    /// Copying up to `target`, the source's revision when the attempt began.
    CatchingUp {
        target: Option<i64>,
    },
    Fencing,
    /// Copying until the stream shows the fence, which must come soon after `target`, the source's
    /// revision after fencing.
    Draining {
        target: Option<i64>,
    },
    /// Withdrawing the fence. An error says why the primary has not handed over.
    Withdrawing(Result<(), String>),
    Decided(Result<(), String>),
}

/// One attempt at a promotion. It is only in the leader's memory: the next leader begins a new one.
#[derive(Debug)]
struct Attempt {
    promotion: Promotion,
    token: u32,
    stage: Stage,
    revision: i64,
    progress_at: Duration,
    /// The number of failed steps since `progress_at`. `failure` is the cause of the last one.
    failures: u32,
    failure: Option<String>,
    /// Whether the source has nothing more that could be read.
    is_exhausted: bool,
    is_conditional: bool,
}

/// The failover state of one leader.
#[derive(Debug, Default)]
pub(super) struct Failover {
    attempt: Option<Attempt>,
}

impl Failover {
    /// The next action. `now` is monotonic, and `token` is random.
    pub(super) fn decide(&mut self, view: &View, now: Duration, token: u32) -> Action {
        let promotion = view.promotion.filter(|_| view.role != Role::Primary);
        self.attempt
            .take_if(|attempt| Some(attempt.promotion) != promotion);
        let may_follow = view.source.is_some() && !matches!(view.role, Role::Diverged { .. });
        match (view.role, promotion) {
            (Role::Primary, _) if view.source.is_none() => Action::Wait,
            (Role::Primary, _) if view.is_unused => Action::BecomeStandby,
            (Role::Primary, _) => Action::Guard,
            _ if view.is_forcing => Action::FinishForcing,
            (_, None) if may_follow => Action::Follow {
                recheck_timeline: false,
            },
            (_, None) => Action::Wait,
            (_, Some(Promotion::Planned(_))) if view.is_migrating => Action::Wait,
            (_, Some(promotion)) if !may_follow => {
                let why = if view.source.is_none() {
                    "its leader has no --standby-of"
                } else {
                    "this cluster follows nothing"
                };
                conclude(view, promotion, Err(why.to_owned()))
            }
            (_, Some(promotion)) => {
                let attempt = self
                    .attempt
                    .get_or_insert_with(|| Attempt::new(promotion, token, view, now));
                attempt.action(view)
            }
        }
    }

    /// Records the outcome of the last action. `view` is the state after the action.
    pub(super) fn observe(&mut self, view: &View, now: Duration, event: Event) {
        if let Some(attempt) = &mut self.attempt {
            attempt.observe(view, now, event);
        }
    }

    /// How long an action may make no progress. The result changes if a promotion is requested
    /// while the action runs.
    pub(super) fn timeout(&self, view: &View) -> Duration {
        match (view.promotion, &self.attempt) {
            (None, _) => FOLLOWING_TIMEOUT,
            (Some(_), None) => EARLIER_STEP_TIMEOUT,
            (Some(promotion), Some(attempt)) => timeout(promotion, view, attempt.is_exhausted),
        }
    }
}

fn timeout(promotion: Promotion, view: &View, is_exhausted: bool) -> Duration {
    match promotion {
        Promotion::Planned(_) => PLANNED_TIMEOUT,
        Promotion::Forced if view.source == Some(SourceKind::Archive) && !is_exhausted => {
            ARCHIVE_TIMEOUT
        }
        Promotion::Forced => FORCED_TIMEOUT,
    }
}

fn conclude(view: &View, promotion: Promotion, handed_over: Result<(), String>) -> Action {
    let is_seeding = matches!(view.role, Role::Seeding { .. });
    match (handed_over, promotion) {
        _ if view.is_unused || (is_seeding && !view.has_fallback) => {
            Action::Abandon("it has no complete copy yet".to_owned())
        }
        (Ok(()), _) => Action::Promote,
        (Err(why), Promotion::Forced) => Action::Force(why),
        (Err(why), Promotion::Planned(_)) => Action::Abandon(why),
    }
}

impl Attempt {
    fn new(promotion: Promotion, token: u32, view: &View, now: Duration) -> Attempt {
        Attempt {
            promotion,
            token,
            stage: Stage::Starting,
            revision: view.revision,
            progress_at: now,
            failures: 0,
            failure: None,
            is_exhausted: false,
            is_conditional: false,
        }
    }

    fn action(&self, view: &View) -> Action {
        match &self.stage {
            Stage::Starting => {
                let recheck_timeline = true;
                planted!("promotion-misses-new-timeline" => let recheck_timeline = false);
                Action::Follow { recheck_timeline }
            }
            Stage::CatchingUp { .. } => Action::Follow {
                recheck_timeline: false,
            },
            Stage::Draining { target } => Action::Follow {
                recheck_timeline: target.is_none(),
            },
            Stage::Fencing => Action::Fence { token: self.token },
            Stage::Withdrawing(_) => Action::Withdraw,
            Stage::Decided(handed_over) => conclude(view, self.promotion, handed_over.clone()),
        }
    }

    fn observe(&mut self, view: &View, now: Duration, event: Event) {
        let before = std::mem::replace(&mut self.revision, view.revision);
        // A primary that never sees the fence keeps writing.
        let is_overdue =
            matches!(self.stage, Stage::Draining { target: Some(target) } if target <= before);
        if view.revision > before && !is_overdue {
            self.renew(now);
        }
        if self.stage == Stage::Starting {
            self.stage = Stage::CatchingUp { target: None };
        }
        let has_stalled = event == Event::Stalled;
        match event {
            Event::Followed(heard) => self.observe_source(view, now, heard),
            Event::Fenced { is_conditional } => {
                self.is_conditional = is_conditional;
                self.enter(Stage::Draining { target: None }, now);
            }
            Event::Withdrawn => self.end_withdrawal(),
            // Ignore a failed withdrawal if the remaining fence is harmless, or if the handover has
            // failed anyway.
            _ if matches!(&self.stage, Stage::Withdrawing(handed_over) if self.is_conditional || handed_over.is_err()) => {
                self.end_withdrawal()
            }
            Event::Failed { why, is_lasting } => {
                planted!("failing-step-counts-as-progress" => self.renew(now));
                self.is_exhausted |= is_lasting;
                self.fail(Some(why));
            }
            Event::Stalled => self.fail(self.failure.clone()),
        }
        let timeout = timeout(self.promotion, view, self.is_exhausted);
        let has_waited =
            self.failures >= FAILURES_MAX && now.saturating_sub(self.progress_at) >= timeout;
        if has_stalled || has_waited {
            self.give_up(now, timeout);
        }
    }

    fn observe_source(&mut self, view: &View, now: Duration, heard: SourceStatus) {
        self.is_exhausted = heard.is_complete;
        let own_fence = Role::Fenced {
            by: view.own_id,
            token: self.token,
        };
        match &mut self.stage {
            Stage::Draining { .. } if heard.role == Some(own_fence) => {
                self.enter(Stage::Withdrawing(Ok(())), now)
            }
            _ if heard.left_behind.is_some() => self.fail(heard.left_behind),
            // A fenced cluster must not fence its source: with both fenced, neither could tell
            // which has the last writes.
            Stage::CatchingUp { .. } if matches!(view.role, Role::Fenced { .. }) => {
                self.fail(Some(
                    "the other cluster has not finished taking over from this one, so promote that one"
                        .to_owned(),
                ));
            }
            Stage::CatchingUp { target } => {
                *target = target.or(heard.revision);
                // At the source's last revision, more changes of leases and users can follow.
                let is_overtaken = target
                    .is_some_and(|target| target <= view.revision && Some(target) < heard.revision);
                if heard.is_complete || is_overtaken {
                    self.enter(
                        if view.is_unused {
                            Stage::Decided(Ok(()))
                        } else {
                            Stage::Fencing
                        },
                        now,
                    );
                }
            }
            Stage::Draining { target } => {
                *target = target.or(heard.revision);
                if heard.is_complete || target.is_some_and(|target| target < view.revision) {
                    self.fail(None);
                }
            }
            _ => {}
        }
    }

    fn renew(&mut self, now: Duration) {
        self.progress_at = now;
        self.failures = 0;
        self.failure = None;
    }

    fn enter(&mut self, stage: Stage, now: Duration) {
        self.stage = stage;
        self.renew(now);
    }

    fn fail(&mut self, why: Option<String>) {
        self.failures += 1;
        self.failure = why;
    }

    fn end_withdrawal(&mut self) {
        if let Stage::Withdrawing(handed_over) = &self.stage {
            self.stage = Stage::Decided(handed_over.clone());
        }
    }

    fn give_up(&mut self, now: Duration, timeout: Duration) {
        let unanswered = || {
            format!(
                "the primary has not answered within {} s",
                timeout.as_secs()
            )
        };
        let why = self.failure.take().unwrap_or_else(unanswered);
        match self.stage {
            Stage::Starting | Stage::CatchingUp { .. } => self.stage = Stage::Decided(Err(why)),
            Stage::Fencing | Stage::Draining { .. } => self.enter(
                Stage::Withdrawing(Err(format!("{why}. It may reject writes by now"))),
                now,
            ),
            Stage::Withdrawing(_) => {
                self.stage = Stage::Decided(Err(format!("{why}. The primary rejects writes now")))
            }
            Stage::Decided(_) => {}
        }
    }
}
