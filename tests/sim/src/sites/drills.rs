//! Drills: incidents in production, and the operator's response to each. Background faults
//! continue, except where a guarantee depends on their absence.

use std::time::Duration;

use kv_archive::{ArchiveError, Point};
use kv_core::internals::{Role, role};
use kv_store::internals::TimeResolver;
use tokio::time::sleep;

use super::{
    Checked, SPARE, URL, World,
    ledger::Contents,
    objects::Condition,
    operator::{until, within},
    site::Site,
};
use crate::host::START_MS;

/// Enough for every warning that the status has to give.
const NOTICED_WITHIN: Duration = Duration::from_secs(90);
const SLOW_LINK: Condition = Condition {
    latency_ms: 0,
    bytes_per_s: 17_000,
    failing_percent: 0,
    hanging_percent: 0,
    conflicts_once: false,
};

/// An incident and the operator's response. A run begins with the drill in [`Drill::ALL`] at its
/// seed modulo their number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drill {
    /// A planned promotion, which may be early, repeated or interrupted.
    Switchover,
    /// A switchover and a switchback without faults, while leases and roles change.
    BusySwitchover,
    /// The primary is lost or cut off, and the standby is promoted by force.
    Disaster,
    /// A disaster right after a switchover to a cluster that reuses the ID of an earlier one.
    DisasterAfterSwitchover,
    /// A disaster while the standby has to fetch a large backup over a slow link.
    DisasterOverSlowLink,
    /// A disaster while the standby has applied half of a backup.
    DisasterWhileSeeding,
    /// A disaster while the standby lacks the key of the archive.
    DisasterWithoutKey,
    /// The standby is lost after it has fenced the primary.
    Rescue,
    /// The primary starts with empty disks, and compacts.
    EmptyDisks,
    /// Production is stopped and restored, perhaps twice.
    Restore,
    /// A third cluster is restored with the flags of production.
    PracticeRestore,
    /// A second standby sees the first one take over.
    SecondStandby,
    /// The primary runs without `--archive`, and then without `--encrypt-to`.
    MissingFlags,
    /// A deletion is larger than an entry of the log.
    LargeDeletion,
    /// A merge meets a 409, and objects vanish.
    LostObjects,
    /// A backup has to be uploaded over a slow link.
    SlowUpload,
    /// The clocks of the primary are wrong for a while.
    ClockStep,
    /// The primary returns with older disks, and overtakes its standby while that is down.
    OlderDisks,
}

impl Drill {
    /// All drills.
    pub const ALL: [Drill; 18] = [
        Drill::Switchover,
        Drill::BusySwitchover,
        Drill::Disaster,
        Drill::DisasterAfterSwitchover,
        Drill::DisasterOverSlowLink,
        Drill::DisasterWhileSeeding,
        Drill::DisasterWithoutKey,
        Drill::Rescue,
        Drill::EmptyDisks,
        Drill::Restore,
        Drill::PracticeRestore,
        Drill::SecondStandby,
        Drill::MissingFlags,
        Drill::LargeDeletion,
        Drill::LostObjects,
        Drill::SlowUpload,
        Drill::ClockStep,
        Drill::OlderDisks,
    ];

    /// Whether the standby must follow the archive in a run that begins with this drill; `None` if
    /// either source will do.
    pub(super) fn follows_archive(self) -> Option<bool> {
        match self {
            Drill::DisasterAfterSwitchover
            | Drill::DisasterOverSlowLink
            | Drill::DisasterWithoutKey => Some(true),
            Drill::DisasterWhileSeeding | Drill::OlderDisks => Some(false),
            _ => None,
        }
    }

    pub(super) fn needs_encryption(self) -> bool {
        matches!(self, Drill::DisasterWithoutKey | Drill::MissingFlags)
    }
}

impl World {
    pub(super) async fn drill(&self, drill: Drill) -> Checked {
        match drill {
            Drill::Switchover => Box::pin(self.switchover()).await,
            Drill::BusySwitchover => Box::pin(self.busy_switchover()).await,
            Drill::Disaster => Box::pin(self.disaster()).await,
            Drill::DisasterAfterSwitchover => Box::pin(self.disaster_after_switchover()).await,
            Drill::DisasterOverSlowLink => Box::pin(self.disaster_over_slow_link()).await,
            Drill::DisasterWhileSeeding => Box::pin(self.disaster_while_seeding()).await,
            Drill::DisasterWithoutKey => Box::pin(self.disaster_without_key()).await,
            Drill::Rescue => Box::pin(self.rescue()).await,
            Drill::EmptyDisks => Box::pin(self.empty_disks()).await,
            Drill::Restore => Box::pin(self.restore_twice()).await,
            Drill::PracticeRestore => Box::pin(self.practice_restore()).await,
            Drill::SecondStandby => Box::pin(self.second_standby()).await,
            Drill::MissingFlags => Box::pin(self.missing_flags()).await,
            Drill::LargeDeletion => Box::pin(self.large_deletion()).await,
            Drill::LostObjects => Box::pin(self.lost_objects()).await,
            Drill::SlowUpload => Box::pin(self.slow_upload()).await,
            Drill::ClockStep => Box::pin(self.clock_step()).await,
            Drill::OlderDisks => Box::pin(self.older_disks()).await,
        }
    }

    async fn switchover(&self) -> Checked {
        let standby = self.standby();
        if self.percent(30) {
            self.start_standby(standby);
            self.pause(0..3_000).await;
        }
        for _ in 0..self.among(1..4) {
            self.ask_promotion(standby, false).await?;
            self.pause(0..1_500).await;
            if self.percent(30) {
                let site = &self.sites[self.among(0..2) as usize];
                site.kill();
                self.pause(0..3_000).await;
                site.start();
            }
        }
        self.finish_promotion().await.map(drop)
    }

    /// A promotion that must succeed, after which the old primary follows. Faults must be paused.
    async fn calm_switchover(&self) -> Checked {
        // A request that has met an earlier fault may still hang.
        self.archived().await?;
        self.catch_up(self.standby()).await?;
        let promoted = self.promote().await?;
        promoted.then_some(()).ok_or_else(|| {
            format!(
                "a promotion fails without any fault: {:?}",
                self.standby().status().standby
            )
        })
    }

    /// Restarts both clusters, each with the flags to follow the other. That also ends requests
    /// that hang.
    async fn pair_up(&self) {
        self.restart(self.primary(), &self.standby_flags(self.standby()))
            .await;
        self.restart(self.standby(), &self.standby_flags(self.primary()))
            .await;
    }

    async fn busy_switchover(&self) -> Checked {
        let _faults_paused = self.fault_lock.write().await;
        self.pair_up().await;
        for _ in 0..2 {
            self.catch_up(self.standby()).await?;
            self.is_busy.set(true);
            self.calm_switchover().await?;
            self.is_busy.set(false);
        }
        Ok(())
    }

    /// The newest revision that a standby could get from production's timeline, now that production
    /// is down.
    async fn reachable(&self, timeline: Option<u32>) -> i64 {
        match timeline.filter(|_| self.setup.follows_archive) {
            Some(_) => self
                .read_archive(timeline, Point::Newest)
                .await
                .map_or(0, |restored| restored.reached.revision),
            None => 0,
        }
    }

    /// Kills production, and promotes the standby by force, which must take all that the archive
    /// has. Faults must be paused.
    async fn lose_primary(&self) -> Checked {
        let timeline = self
            .primary()
            .status()
            .archive
            .and_then(|archive| archive.timeline);
        self.primary().kill();
        let safe = self.reachable(timeline).await;
        self.standby().start();
        self.must_force(self.standby(), safe).await
    }

    pub(super) async fn must_force(&self, site: &Site, safe: i64) -> Checked {
        let promoted = self.force(site, safe).await?;
        promoted.then_some(()).ok_or_else(|| {
            format!(
                "a standby that was complete cannot be promoted: {:?}",
                site.status().standby
            )
        })
    }

    async fn disaster(&self) -> Checked {
        self.catch_up(self.standby()).await?;
        self.pause(0..5_000).await;
        let old = self.primary();
        let is_lost = self.percent(70);
        if is_lost {
            old.kill();
        }
        self.must_force(self.standby(), 0).await?;
        if !old.is_outcast.get() {
            return Ok(());
        }
        old.start();
        let has_stopped = async || old.role().await.filter(|role| *role != Role::Primary);
        until("the old primary stops accepting writes", has_stopped)
            .await
            .map(drop)
    }

    async fn disaster_after_switchover(&self) -> Checked {
        let _faults_paused = self.fault_lock.write().await;
        self.pair_up().await;
        self.calm_switchover().await?;
        self.calm_switchover().await?;
        self.archived().await?;
        self.start_standby(self.standby());
        self.calm_switchover().await?;
        self.archived().await?;
        self.lose_primary().await
    }

    /// Lets the standby miss changes that are then compacted.
    async fn leave_gap(&self, transactions: u64) -> Checked<Contents> {
        let standby = self.standby();
        self.catch_up(standby).await?;
        let before = Contents::of_node(&until("a leader", async || standby.current().await).await?);
        standby.kill();
        self.objects.conditions.lock()[self.production.get()].failing_percent = 100;
        self.pause(2_000..3_000).await;
        self.delete("hot/").await;
        self.fill("ballast/", transactions, 8).await;
        self.compact(self.primary()).await;
        self.primary().sweep().await;
        self.objects.conditions.lock()[self.production.get()].failing_percent = 0;
        Ok(before)
    }

    async fn disaster_over_slow_link(&self) -> Checked {
        let _faults_paused = self.fault_lock.write().await;
        self.leave_gap(75).await?;
        self.check_archive().await?;
        let site = self.standby().number;
        self.objects.conditions.lock()[site] = SLOW_LINK;
        self.lose_primary().await?;
        self.objects.conditions.lock()[site] = Condition::default();
        self.delete("ballast/").await;
        Ok(())
    }

    async fn disaster_while_seeding(&self) -> Checked {
        let _faults_paused = self.fault_lock.write().await;
        let before = self.leave_gap(20).await?;
        let standby = self.standby();
        standby.start();
        let is_halfway = |node: kv_node::Node| {
            node.store().with_state(|state| {
                matches!(role(state), Role::Seeding { .. })
                    && state.keys() > before.values.len() + 30
            })
        };
        for _ in 0..5_000 {
            if standby.leader().is_some_and(is_halfway) {
                break;
            }
            sleep(Duration::from_millis(4)).await;
        }
        standby.kill();
        self.primary().kill();
        standby.start();
        let was_seeding = matches!(
            until("a leader", async || standby.role().await).await?,
            Role::Seeding { .. }
        );
        self.must_force(standby, before.revision).await?;
        let after = Contents::of_node(&until("a leader", async || standby.current().await).await?);
        let has_ballast = |contents: &Contents| {
            contents
                .values
                .keys()
                .filter(|key| key.starts_with(b"ballast/"))
                .count()
        };
        if was_seeding && !self.setup.follows_archive && has_ballast(&after) != has_ballast(&before)
        {
            return Err("the promoted cluster has a part of a backup".to_owned());
        }
        self.delete("ballast/").await;
        Ok(())
    }

    async fn disaster_without_key(&self) -> Checked {
        let standby = self.standby();
        self.catch_up(standby).await?;
        let flags = self.standby_flags(self.primary());
        self.restart(
            standby,
            flags.split("--standby-identity").next().unwrap_or_default(),
        )
        .await;
        self.archived().await?;
        self.primary().kill();
        self.ask_promotion(standby, false).await?;
        if self.await_promotion(standby).await?.is_some() {
            return Err(
                "a promotion without force succeeds although the primary is down".to_owned(),
            );
        }
        self.must_force(standby, 0).await?;
        self.restart(standby, &flags).await;
        Ok(())
    }

    async fn rescue(&self) -> Checked {
        let primary = self.primary();
        let standby = self.standby();
        self.catch_up(standby).await?;
        self.ask_promotion(standby, false).await?;
        let is_fenced =
            |node: kv_node::Node| matches!(node.store().with_state(role), Role::Fenced { .. });
        for _ in 0..5_000 {
            if primary.leader().is_some_and(is_fenced) {
                break;
            }
            sleep(Duration::from_millis(2)).await;
        }
        if !primary.leader().is_some_and(is_fenced) {
            return self.finish_promotion().await.map(drop);
        }
        standby.is_outcast.set(true);
        standby.kill();
        self.objects.conditions.lock()[primary.number].latency_ms = 800;
        self.must_force(primary, 0).await?;
        self.pause(5_000..8_000).await;
        self.objects.conditions.lock()[primary.number].latency_ms = 0;
        // The standby's promotion is still pending.
        standby.start();
        self.pause(5_000..25_000).await;
        Ok(())
    }

    async fn empty_disks(&self) -> Checked {
        let primary = self.primary();
        let standby = self.standby();
        let faults_paused = self.fault_lock.write().await;
        let copied = self.catch_up(standby).await?;
        let safe = self.check_archive().await?;
        self.may_lose_objects.set(false);
        primary.wipe();
        primary.is_outcast.set(true);
        standby.kill();
        drop(faults_paused);
        primary.set_flags(&self.archive_flags());
        primary.start();
        until("a write", async || self.write_key(primary).await).await?;
        for _ in 0..(2 * safe + 100).min(400) {
            self.write_key(primary).await;
        }
        self.compact(primary).await;
        standby.start();
        self.pause(10_000..15_000).await;
        if self.percent(50) {
            return self.must_force(standby, copied).await;
        }
        standby.is_outcast.set(true);
        self.restore_production(safe).await
    }

    async fn restore_twice(&self) -> Checked {
        let faults_paused = self.fault_lock.write().await;
        self.restart(self.primary(), &self.archive_flags()).await;
        self.catch_up(self.standby()).await?;
        self.check_archive().await?;
        let last = until("a write", async || self.write_key(self.primary()).await).await?;
        self.primary().stop().await;
        self.may_lose_objects.set(false);
        self.restore_production(last).await?;
        self.standby().is_outcast.set(true);
        drop(faults_paused);
        if self.percent(40) {
            let safe = self.archived().await?;
            self.primary().kill();
            self.restore_production(safe).await?;
        }
        self.archived().await?;
        self.check_honest(self.standby()).await
    }

    /// A standby must get what production writes, or say that it does not.
    async fn check_honest(&self, site: &Site) -> Checked {
        let written = until("a write", async || self.write_key(self.primary()).await).await?;
        let is_honest = async || {
            let contents = Contents::of_node(&site.leader()?);
            let has_it = self.ledger.borrow().check_keys(&contents, written).is_ok();
            sleep(Duration::from_secs(2)).await;
            (has_it || site.status().standby?.error.is_some()).then_some(())
        };
        let _faults_paused = self.fault_lock.write().await;
        // An error of an earlier fault must not count.
        sleep(Duration::from_secs(35)).await;
        within(NOTICED_WITHIN, is_honest).await.ok_or_else(|| {
            format!(
                "a standby that was left behind says {:?}",
                site.status().standby
            )
        })
    }

    async fn practice_restore(&self) -> Checked {
        let spare = &self.sites[SPARE];
        let faults_paused = self.fault_lock.write().await;
        // A standby that has not chosen its source yet could take the restored cluster.
        self.catch_up(self.standby()).await?;
        self.check_archive().await?;
        let restored = self
            .read_archive(None, Point::Newest)
            .await
            .map_err(|error| error.to_string())?;
        let known = self
            .archive
            .timeline_numbers()
            .await
            .map_err(|error| error.to_string())?
            .pop();
        self.restore(spare, &restored, 0)?;
        spare.is_outcast.set(true);
        spare.set_flags(&if self.percent(50) {
            self.archive_flags()
        } else {
            self.standby_flags(self.standby())
        });
        spare.start();
        self.may_lose_objects.set(false);
        drop(faults_paused);
        self.pause(30_000..60_000).await;
        let _faults_paused = self.fault_lock.write().await;
        let safe = self.archived().await?;
        let is_safe = async || match self.read_archive(None, Point::Newest).await {
            Err(ArchiveError::NoPoint(why)) if why.contains("--timeline") => Some(()),
            read => self
                .ledger
                .borrow()
                .check_keys(&Contents::of_restore(&read.ok()?).ok()?, safe)
                .ok(),
        };
        within(Duration::from_secs(45), is_safe)
            .await
            .ok_or("a restore takes the cluster for practice, and not production")?;
        self.catch_up(self.standby()).await?;
        let own = self
            .primary()
            .status()
            .archive
            .and_then(|archive| archive.timeline);
        spare.kill();
        // The stopped cluster's last uploads may still be in flight.
        sleep(Duration::from_secs(20)).await;
        for number in self
            .archive
            .timeline_numbers()
            .await
            .map_err(|error| error.to_string())?
        {
            if Some(number) > known && Some(number) != own {
                for path in self.objects.find(&format!("archive/{number:04}/")).await {
                    self.objects.remove(&path).await;
                }
            }
        }
        self.check_archive().await.map(drop)
    }

    async fn second_standby(&self) -> Checked {
        let spare = &self.sites[SPARE];
        self.archived().await?;
        self.start_standby(spare);
        self.catch_up(spare).await?;
        if !self.promote().await? {
            return Ok(());
        }
        self.archived().await?;
        self.check_honest(spare).await?;
        self.ask_promotion(spare, false).await?;
        self.must_stay_writable.set(true);
        match self.await_promotion(spare).await? {
            Some(_) => Err("both standbys were promoted without force".to_owned()),
            None => Ok(()),
        }
    }

    async fn missing_flags(&self) -> Checked {
        let primary = self.primary();
        self.archived().await?;
        let without_key = self
            .setup
            .recipient
            .as_ref()
            .map(|_| format!("--archive {URL}"));
        for flags in [Some(String::new()), without_key].into_iter().flatten() {
            self.restart(primary, &flags).await;
            let warns = async || {
                primary
                    .status()
                    .archive
                    .filter(|archive| archive.is_refused)
            };
            until(&format!("a leader with the flags '{flags}' warns"), warns).await?;
            self.pause(0..5_000).await;
        }
        self.restart(primary, &self.archive_flags()).await;
        Ok(())
    }

    async fn large_deletion(&self) -> Checked {
        self.may_compact.set(false);
        self.fill("large/", 6, 900).await;
        if self.percent(50) {
            self.catch_up(self.standby()).await?;
        }
        self.delete("large/").await;
        self.catch_up(self.standby()).await?;
        self.start_standby(self.standby());
        self.catch_up(self.standby()).await.map(drop)
    }

    async fn lost_objects(&self) -> Checked {
        let _faults_paused = self.fault_lock.write().await;
        let site = self.production.get();
        self.check_archive().await?;
        self.objects.conditions.lock()[site].conflicts_once = true;
        let has_met_it = async || {
            self.write_key(self.primary()).await;
            (!self.objects.conditions.lock()[site].conflicts_once).then_some(())
        };
        // A short retention can remove segments before they are merged.
        let problems = async || {
            self.archive.timelines().await.map_or(0, |all| {
                all.iter()
                    .map(|timeline| timeline.problems.len())
                    .sum::<usize>()
            })
        };
        let before = problems().await;
        if within(Duration::from_secs(60), has_met_it).await.is_some() {
            sleep(Duration::from_secs(2)).await;
            if problems().await > before {
                return Err("a conflict has cost segments".to_owned());
            }
        }
        self.objects.conditions.lock()[site].conflicts_once = false;
        for path in self.objects.find(".db").await {
            self.objects.remove(&path).await;
        }
        self.lose_object().await;
        self.check_archive().await.map(drop)
    }

    async fn slow_upload(&self) -> Checked {
        let _faults_paused = self.fault_lock.write().await;
        self.fill("ballast/", 75, 8).await;
        self.archived().await?;
        let site = self.production.get();
        self.objects.conditions.lock()[site] = SLOW_LINK;
        for path in self.objects.find("/backup/").await {
            self.objects.remove(&path).await;
        }
        let has_arrived = async || self.objects.find(".info").await.pop();
        until("a backup arrives over a slow link", has_arrived).await?;
        self.objects.conditions.lock()[site] = Condition::default();
        self.delete("ballast/").await;
        Ok(())
    }

    async fn clock_step(&self) -> Checked {
        let _faults_paused = self.fault_lock.write().await;
        self.may_compact.set(false);
        self.check_archive().await?;
        let primary = self.primary();
        let node = until("a leader", async || primary.current().await).await?;
        let now_ms = || START_MS + self.trace.now_ns() / 1_000_000;
        // Each time with the revisions that may have been the current one.
        let mut moments = Vec::new();
        for error_ms in [0, self.clock_error_ms(), 0] {
            primary
                .machines
                .borrow()
                .iter()
                .for_each(|machine| machine.set_clock_error(error_ms));
            for _ in 0..if error_ms == 0 { 3 } else { 20 } {
                until("a write", async || self.write_key(primary).await).await?;
                let least = node.store().revision();
                let unix_ms = now_ms();
                sleep(Duration::from_millis(300)).await;
                moments.push((unix_ms, least..=node.store().revision()));
            }
        }
        self.archived().await?;
        let mut times = TimeResolver::default();
        for (unix_ms, revisions) in moments.into_iter().step_by(2) {
            let in_store = times
                .resolve(node.store(), unix_ms, now_ms())
                .map_err(|fault| fault.to_string())?;
            let in_archive = self
                .read_archive(None, Point::Time(unix_ms))
                .await
                .ok()
                .map(|restored| restored.reached.revision);
            for found in [in_store.ok().and_then(|around| around.current), in_archive]
                .into_iter()
                .flatten()
            {
                if !revisions.contains(&found) {
                    return Err(format!(
                        "a time within revisions {revisions:?} gives revision {found}"
                    ));
                }
            }
        }
        Ok(())
    }
}
