//! What the leader of a cluster with a source does: follow it, take over from it, and keep it fenced afterwards.
//!
//! A promotion is asked for in the log, as a cutover, and is carried out here. So it survives a change of the leader, and no copy can
//! arrive after it. **Without force**, this cluster accepts writes only once the stream shows that the primary has stopped for this very
//! attempt: so it has every write, and the two never accept writes at the same time. **With force**, it skips to the next era of revisions
//! instead, by which the old primary knows that it has been replaced as soon as it sees this cluster or its archive.
//!
//! During a promotion, each cluster is a standby of the other. The fenced one copies nothing until it has seen the other as the primary.

use std::{
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use kv_core::{Copied, ERA_REVISIONS, Source, StandbyChange};
use kv_proto::copies;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    CopyError, LOOK_INTERVAL, Trouble,
    follower::{Follower, Heard},
    role::is_seeding,
    upstream::{Cursor, Upstream, fence},
};
use crate::{node::Node, telemetry::copies as metrics};

/// Pause after a failure, and between two looks at a former primary.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A promotion is given up after this time without progress, …
const HANDOVER_WITHIN: Duration = Duration::from_secs(15);
/// … and a forced one stops waiting for the primary.
const FORCED_HANDOVER_WITHIN: Duration = Duration::from_secs(5);

/// Follows `upstream` while this node leads. Without one, it only carries out a forced promotion. `dir` takes a full backup.
pub(crate) async fn run(node: Node, upstream: Option<Upstream>, dir: PathBuf) {
    loop {
        if upstream.is_none() {
            node.until_source(|source| source.is_some()).await;
        }
        let number = node.next_own_term().await;
        let term = Term {
            node: &node,
            number,
            upstream: upstream.as_ref(),
            began: Instant::now(),
            known: Mutex::default(),
            trouble: Trouble::default(),
        };
        let lead = || {
            term.lead(
                term.upstream
                    .map(|upstream| Follower::new(&node, number, upstream, &dir)),
            )
        };
        tokio::select! {
            () = node.while_leading(number, || term.report()) => {}
            () = term.trouble.despite_panics("follow the source", lead) => {}
        }
        node.inner.copies.lock().standby = None;
        metrics::standby(&copies::Standby::default());
    }
}

struct Term<'a> {
    node: &'a Node,
    number: u64,
    upstream: Option<&'a Upstream>,
    began: Instant,
    known: Mutex<Known>,
    trouble: Trouble,
}

#[derive(Clone, Default)]
struct Known {
    source_revision: Option<i64>,
    /// When the cluster last had everything, also as the time of day.
    complete: Option<(Instant, u64)>,
    promotion_error: Option<String>,
}

impl Term<'_> {
    fn source(&self) -> Option<Source> {
        self.node.store().with_state(|state| state.source().copied())
    }

    fn awaits_successor(&self) -> bool {
        self.source().is_some_and(|source| source.awaits_successor())
    }

    fn report(&self) {
        let (known, mut report) = (self.known.lock().clone(), copies::Standby::default());
        let has_nothing = known.complete.is_none() && self.node.store().with_state(kv_core::State::is_unused);
        let state = match (self.source(), self.upstream) {
            (Some(source), _) if source.has_diverged() => Some("diverged"),
            (Some(source), None) => source.is_fenced().then_some("fenced"),
            (Some(source), Some(_)) if source.cutover != 0 => Some("promoting"),
            (Some(source), Some(_)) if source.awaits_successor() => Some("fenced"),
            (Some(_), Some(_)) if has_nothing || self.node.is_seeding() => Some("seeding"),
            (Some(_), Some(_)) => Some("following"),
            (None, upstream) => upstream.map(|_| "primary"),
        };
        (report.state, report.of) = (
            state.unwrap_or_default().to_owned(),
            self.upstream.map(Upstream::to_string),
        );
        (report.revision, report.error, report.promotion_error) = (
            self.node.store().revision(),
            self.trouble.get(),
            known.promotion_error,
        );
        if self.upstream.is_some() && matches!(state, Some("following" | "seeding" | "promoting" | "fenced"))
        {
            let lag = known.complete.map_or(self.began, |(at, _)| at).elapsed();
            report.lag_ms = u64::try_from(lag.as_millis()).unwrap_or(u64::MAX);
            (report.source_revision, report.complete_unix_ms) =
                (known.source_revision, known.complete.map(|(_, unix_ms)| unix_ms));
        }
        metrics::standby(&report);
        let before = std::mem::replace(&mut self.node.inner.copies.lock().standby, state.map(|_| report));
        if let Some(state) = state.filter(|state| before.is_none_or(|before| before.state != *state)) {
            tracing::info!(state, "the state as primary or standby has changed");
        }
    }

    async fn change(&self, change: StandbyChange) -> Result<(), CopyError> {
        self.node.change_standby(self.number, change, &[]).await
    }

    async fn lead(&self, mut follower: Option<Follower<'_>>) {
        // A new leader may not have applied the last copy of the previous one.
        while self
            .node
            .read_barrier(Instant::now() + self.node.limits().request_timeout)
            .await
            .is_err()
        {
            sleep(LOOK_INTERVAL).await;
        }
        let mut has_replaced = false;
        loop {
            let done = match (self.source(), &mut follower) {
                (Some(source), follower)
                    if source.cutover == Source::FORCED || (source.cutover != 0 && follower.is_some()) =>
                {
                    has_replaced = false;
                    self.promote(source, follower.as_mut())
                        .await
                        .map(|()| Duration::ZERO)
                }
                (Some(source), Some(follower)) if !source.has_diverged() => self.follow(follower).await,
                (None, Some(_)) if self.node.awaits_source() => {
                    let unknown = Source {
                        cluster_id: 0,
                        backup_revision: 0,
                        cutover: 0,
                    };
                    self.change(StandbyChange::redirect(unknown))
                        .await
                        .map(|()| Duration::ZERO)
                }
                (None, Some(follower)) => {
                    // A former primary can return at any time, and be fenced at any time.
                    follower.cursor = Cursor::default();
                    // A primary lacks nothing, so its lag begins when it is fenced.
                    self.known.lock().complete = Some((Instant::now(), self.node.unix_ms()));
                    tokio::select! {
                        kept = self.keep_fenced(follower.upstream, &mut has_replaced) => kept.map(|()| RETRY_PAUSE),
                        () = self.node.until_source(|source| source.is_some()) => Ok(Duration::ZERO),
                    }
                }
                _ => Ok(LOOK_INTERVAL),
            };
            sleep(
                self.trouble
                    .note("follow the source", done)
                    .unwrap_or(RETRY_PAUSE),
            )
            .await;
        }
    }

    /// Makes a step, unless a promotion is asked for meanwhile: the source may never answer. Returns the pause after it.
    async fn follow(&self, follower: &mut Follower<'_>) -> Result<Duration, CopyError> {
        let pause = follower.upstream.pause();
        tokio::select! {
            heard = self.step(follower) => Ok(if heard?.is_complete { pause } else { Duration::ZERO }),
            () = self.node.until_source(|source| source.is_none_or(|source| source.cutover != 0)) => Ok(Duration::ZERO),
        }
    }

    async fn step(&self, follower: &mut Follower<'_>) -> Result<Heard, CopyError> {
        let began = (Instant::now(), self.node.unix_ms());
        let heard = follower.step().await?;
        let mut known = self.known.lock();
        known.source_revision = heard.revision.or(known.source_revision);
        // Until the successor takes over, no cluster accepts writes. The lag grows, so that the alert fires.
        if heard.is_complete && !self.awaits_successor() {
            known.complete = Some(began);
        }
        Ok(heard)
    }

    async fn promote(&self, source: Source, follower: Option<&mut Follower<'_>>) -> Result<(), CopyError> {
        let (id, is_forced) = (source.cutover, source.cutover == Source::FORCED);
        self.known.lock().promotion_error = None;
        let handed_over = match follower.filter(|_| !source.has_diverged()) {
            Some(follower) => {
                self.take_over(
                    follower,
                    source,
                    if is_forced {
                        FORCED_HANDOVER_WITHIN
                    } else {
                        HANDOVER_WITHIN
                    },
                )
                .await
            }
            None => Err(CopyError::Other("this cluster follows nothing".to_owned())),
        };
        // A copy that was cancelled may still be on its way through the log.
        self.change(StandbyChange::Cutover { id }).await?;
        let (mut revision, is_incomplete) = self
            .node
            .store()
            .with_state(|state| (state.revision(), is_seeding(state) || state.is_unused()));
        match handed_over {
            _ if is_incomplete => return self.abandon(id, "it has no complete copy yet".to_owned()).await,
            Ok(()) => {}
            Err(error) if !is_forced => return self.abandon(id, error.to_string()).await,
            Err(error) => {
                tracing::warn!(%error, revision, "taking over by force: later writes of the primary are missing");
                // The cluster that has replaced this one is in the next era.
                let skipped = Copied::era(revision / ERA_REVISIONS + 1 + i64::from(source.has_diverged()));
                revision = skipped.revision;
                self.change(StandbyChange::Copy(skipped)).await?;
            }
        }
        self.change(StandbyChange::Promote { id, revision }).await?;
        tracing::info!(revision, "promoted: this cluster accepts writes now");
        Ok(())
    }

    async fn abandon(&self, id: u64, why: String) -> Result<(), CopyError> {
        tracing::warn!(why, "the promotion is given up");
        self.known.lock().promotion_error = Some(why);
        self.report();
        self.change(StandbyChange::Abandon { id }).await
    }

    /// Catches up, makes the primary stop its writes, and copies the last ones.
    async fn take_over(
        &self,
        follower: &mut Follower<'_>,
        source: Source,
        patience: Duration,
    ) -> Result<(), CopyError> {
        let (own, token, upstream) = (self.node.identity().cluster_id, rand::random(), follower.upstream);
        let unanswered = || {
            CopyError::Other(format!(
                "the primary has not answered within {} s",
                patience.as_secs()
            ))
        };
        self.catch_up(follower, patience).await?;
        if self.node.store().with_state(kv_core::State::is_unused) {
            return Ok(());
        }
        let stopped = async {
            timeout_at(
                Instant::now() + patience,
                upstream.ask_to_stop(source.cluster_id, Some((own, token))),
            )
            .await
            .map_err(|_| unanswered())??;
            self.follow_until(follower, patience, |heard| {
                heard.source == Some(Source::fenced(own, token))
            })
            .await
        };
        let stopped = stopped
            .await
            .map_err(|error| CopyError::Other(format!("{error}. It may reject writes by now")));
        // Otherwise it would stop the primary at some later time.
        let withdrawn = timeout_at(
            Instant::now() + patience,
            upstream.ask_to_stop(source.cluster_id, None),
        )
        .await;
        stopped.and(withdrawn.unwrap_or_else(|_| Err(unanswered())))
    }

    /// Follows until this cluster has everything. A fenced one takes over only from a cluster that has been the primary since: otherwise
    /// both would be fenced, and neither could tell which has the last writes.
    async fn catch_up(&self, follower: &mut Follower<'_>, patience: Duration) -> Result<(), CopyError> {
        follower.cursor.expect_timeline();
        let is_successor_behind = AtomicBool::new(false);
        let is_done = |heard: &Heard| {
            let is_awaited = self.awaits_successor();
            is_successor_behind.store(heard.is_complete && is_awaited, Ordering::Relaxed);
            heard.is_complete && !is_awaited
        };
        match self.follow_until(follower, patience, is_done).await {
            Err(_) if is_successor_behind.load(Ordering::Relaxed) => Err(CopyError::Other(
                "the other cluster has not finished taking over from this one, so promote that one"
                    .to_owned(),
            )),
            caught_up => caught_up,
        }
    }

    /// Follows until a step ends like this. Gives up after `patience`, except while it is catching up.
    async fn follow_until(
        &self,
        follower: &mut Follower<'_>,
        patience: Duration,
        is_done: impl Fn(&Heard) -> bool,
    ) -> Result<(), CopyError> {
        let (mut deadline, mut failure) = (Instant::now() + patience, None);
        loop {
            let pause = match timeout_at(deadline, self.step(follower)).await {
                Ok(Ok(heard)) if is_done(&heard) => return Ok(()),
                Ok(Ok(heard)) if heard.is_complete => follower.upstream.pause().min(LOOK_INTERVAL),
                Ok(Ok(_)) => {
                    deadline = Instant::now() + patience;
                    Duration::ZERO
                }
                Ok(Err(error)) => {
                    failure = Some(error);
                    LOOK_INTERVAL
                }
                Err(_) => {
                    let unanswered = format!("the primary has not answered within {} s", patience.as_secs());
                    return Err(failure.unwrap_or(CopyError::Other(unanswered)));
                }
            };
            sleep(pause).await;
        }
    }

    /// For a cluster that accepts writes: makes sure that the other one does not.
    async fn keep_fenced(&self, upstream: &Upstream, has_replaced: &mut bool) -> Result<(), CopyError> {
        let (own, revision) = (self.node.identity().cluster_id, self.node.store().revision());
        let client = match upstream {
            Upstream::Archive(_) if *has_replaced => return Ok(()),
            Upstream::Archive(archive) => {
                return Ok(archive
                    .replace_earlier(own, revision)
                    .await
                    .map(|()| *has_replaced = true)?);
            }
            Upstream::Cluster(client, _) => client,
        };
        let other = match client.standby().await {
            // An empty one may be about to become the standby.
            Ok(other) if other.source.is_none() && other.revision > kv_core::State::FIRST_REVISION => other,
            Err(refused) if refused.is_refusal() => return Err(refused.into()),
            // It may be gone for good.
            _ => return Ok(()),
        };
        match (other.revision / ERA_REVISIONS).cmp(&(revision / ERA_REVISIONS)) {
            std::cmp::Ordering::Less => fence(client, Source::diverged(own)).await,
            std::cmp::Ordering::Greater => {
                self.change(StandbyChange::redirect(Source::diverged(
                    upstream.cluster_id().await?,
                )))
                .await
            }
            // It may just have taken over.
            std::cmp::Ordering::Equal if self.source().is_some() => Ok(()),
            std::cmp::Ordering::Equal => Err(CopyError::Other(
                "both clusters accept writes: one that already has data does not become a standby".to_owned(),
            )),
        }
    }
}
