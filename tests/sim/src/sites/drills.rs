//! Drills: incidents in production, and the operator's response to each. Background faults
//! continue, except where a guarantee depends on their absence.
//!
//! A site is a cluster, and each cluster writes its own timeline in the archive. The `ledger`
//! records acknowledged writes, and all of them up to a *safe revision* must survive.

use std::time::Duration;

use kv_archive::{ArchiveError, Point};
use kv_core::Role;
use kv_store::TimeResolver;
use tokio::time::sleep;

use super::{
    ARCHIVE_URL, CheckResult, SPARE_SITE, World,
    ledger::Contents,
    objects::Condition,
    operator::{DEFAULT_TIMELINE, SKIP, bump, poll_within, wait_for},
    site::Site,
};
use crate::host::START_MS;

/// The time within which a standby that cannot follow must report that in its status.
const ERROR_REPORT_TIMEOUT: Duration = Duration::from_secs(90);
/// A forced promotion must only keep what the promoted cluster already has.
const NO_SAFE_REVISION: i64 = 0;
/// The length, without the prefix, of the keys under `ballast/`, which make backups large.
const BALLAST_KEY_BYTES: usize = 8;
/// Transactions of 8 kB each, for a backup that takes about 35 s over the `SLOW_LINK`. That exceeds
/// the 30 s for which an upload or a forced promotion waits without progress.
const LARGE_BACKUP_TRANSACTIONS: u64 = 75;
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
    /// The standby is promoted by force, while the primary is down or still runs.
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
    /// The primary is stopped and restored, perhaps twice.
    Restore,
    /// A third cluster is restored with the flags of the primary.
    PracticeRestore,
    /// A second standby sees the first one take over.
    SecondStandby,
    /// The primary runs without `--archive`, and then without `--encrypt-to`.
    MissingFlags,
    /// A deletion is larger than an entry of the log.
    LargeDeletion,
    /// The upload of merged segments fails with HTTP 409, and objects vanish from the archive.
    LostObjects,
    /// A backup has to be uploaded over a slow link.
    SlowUpload,
    /// The clocks of the primary are wrong for a while.
    ClockStep,
    /// The primary returns with older disks, and overtakes its standby while that is down.
    OlderDisks,
    /// Restores of earlier copies, a rollback and a forced promotion follow each other.
    EarlierCopies,
}

impl Drill {
    /// All drills.
    pub const ALL: [Drill; 19] = [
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
        Drill::EarlierCopies,
    ];

    /// In a run that begins with this drill, the standby must follow the archive (`Some(true)`),
    /// the primary (`Some(false)`), or either (`None`).
    pub(super) fn must_follow_archive(self) -> Option<bool> {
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
    pub(super) async fn run_drill(&self, drill: Drill) -> CheckResult {
        match drill {
            Drill::Switchover => Box::pin(self.run_switchover()).await,
            Drill::BusySwitchover => Box::pin(self.run_busy_switchover()).await,
            Drill::Disaster => Box::pin(self.run_disaster()).await,
            Drill::DisasterAfterSwitchover => Box::pin(self.run_disaster_after_switchover()).await,
            Drill::DisasterOverSlowLink => Box::pin(self.run_disaster_over_slow_link()).await,
            Drill::DisasterWhileSeeding => Box::pin(self.run_disaster_while_seeding()).await,
            Drill::DisasterWithoutKey => Box::pin(self.run_disaster_without_key()).await,
            Drill::Rescue => Box::pin(self.run_standby_lost_after_fencing()).await,
            Drill::EmptyDisks => Box::pin(self.run_empty_disks()).await,
            Drill::Restore => Box::pin(self.run_restore()).await,
            Drill::PracticeRestore => Box::pin(self.run_practice_restore()).await,
            Drill::SecondStandby => Box::pin(self.run_second_standby()).await,
            Drill::MissingFlags => Box::pin(self.run_missing_flags()).await,
            Drill::LargeDeletion => Box::pin(self.run_large_deletion()).await,
            Drill::LostObjects => Box::pin(self.run_lost_objects()).await,
            Drill::SlowUpload => Box::pin(self.run_slow_upload()).await,
            Drill::ClockStep => Box::pin(self.run_clock_step()).await,
            Drill::OlderDisks => Box::pin(self.run_older_disks()).await,
            Drill::EarlierCopies => Box::pin(self.run_earlier_copies()).await,
        }
    }

    async fn request_planned_promotion(&self, site: &Site) -> CheckResult {
        let is_forced = false;
        self.request_promotion(site, is_forced).await
    }

    async fn run_switchover(&self) -> CheckResult {
        let standby = self.standby();
        // An early promotion: the standby has only just started, with empty disks.
        if self.chance_percent(30) {
            self.start_standby(standby);
            self.sleep_random_ms(0..3_000).await;
        }
        for _ in 0..self.random_in(1..4) {
            self.request_planned_promotion(standby).await?;
            self.sleep_random_ms(0..1_500).await;
            if self.chance_percent(30) {
                // Interrupt the promotion at the primary or at the standby.
                let site = &self.sites[self.random_in(0..2) as usize];
                site.kill();
                self.sleep_random_ms(0..3_000).await;
                site.start();
            }
        }

        self.verify_promotion_and_switch().await.map(drop)
    }

    /// A promotion that must succeed, after which the old primary follows. Faults must be paused.
    async fn switch_over_without_faults(&self) -> CheckResult {
        // A request that has met an earlier fault may still hang.
        self.wait_until_archived().await?;
        self.wait_for_catch_up(self.standby()).await?;

        if !self.try_planned_promotion().await? {
            return Err(format!(
                "a promotion fails without any fault: {:?}",
                self.standby().status().standby
            ));
        }
        Ok(())
    }

    /// Restarts both clusters, each with the flags to follow the other. That also ends requests
    /// that hang.
    async fn restart_as_mutual_standbys(&self) {
        self.restart(self.primary(), &self.standby_flags(self.standby()))
            .await;
        self.restart(self.standby(), &self.standby_flags(self.primary()))
            .await;
    }

    async fn run_busy_switchover(&self) -> CheckResult {
        let _faults_paused = self.fault_lock.write().await;
        self.restart_as_mutual_standbys().await;

        for _ in 0..2 {
            self.wait_for_catch_up(self.standby()).await?;
            self.has_metadata_churn.set(true);
            self.switch_over_without_faults().await?;
            self.has_metadata_churn.set(false);
        }
        Ok(())
    }

    /// The newest revision that a standby could get from the timeline of the primary, now that the
    /// primary is down. It is 0 if the standby does not follow the archive, or the timeline is
    /// unknown or cannot be restored.
    async fn newest_reachable_revision(&self, timeline: Option<u32>) -> i64 {
        if timeline.is_none() || !self.setup.follows_archive {
            return 0;
        }

        self.read_archive(timeline, Point::Newest)
            .await
            .map_or(0, |restored| restored.reached.revision)
    }

    /// Kills the primary, and promotes the standby by force. The standby must first apply all that
    /// the archive has. Faults must be paused.
    async fn kill_primary_and_promote(&self) -> CheckResult {
        let timeline = self
            .primary()
            .status()
            .archive
            .and_then(|archive| archive.timeline);
        self.primary().kill();

        let safe_revision = self.newest_reachable_revision(timeline).await;
        self.standby().start();
        self.expect_forced_promotion(self.standby(), safe_revision)
            .await
    }

    pub(super) async fn expect_forced_promotion(
        &self,
        site: &Site,
        safe_revision: i64,
    ) -> CheckResult {
        if !self.try_forced_promotion(site, safe_revision).await? {
            return Err(format!(
                "a standby that was complete cannot be promoted: {:?}",
                site.status().standby
            ));
        }
        Ok(())
    }

    async fn run_disaster(&self) -> CheckResult {
        self.wait_for_catch_up(self.standby()).await?;
        self.sleep_random_ms(0..5_000).await;

        let old_primary = self.primary();
        let is_primary_down = self.chance_percent(70);
        if is_primary_down {
            old_primary.kill();
        }
        self.expect_forced_promotion(self.standby(), NO_SAFE_REVISION)
            .await?;
        // The old primary has handed over all its writes, as in a planned promotion.
        if !old_primary.is_write_loss_expected.get() {
            return Ok(());
        }

        old_primary.start();
        wait_for("the old primary stops accepting writes", async || {
            old_primary
                .role()
                .await
                .filter(|role| *role != Role::Primary)
        })
        .await
        .map(drop)
    }

    async fn run_disaster_after_switchover(&self) -> CheckResult {
        let _faults_paused = self.fault_lock.write().await;
        self.restart_as_mutual_standbys().await;
        self.switch_over_without_faults().await?;
        self.switch_over_without_faults().await?;
        self.wait_until_archived().await?;

        // With empty disks and the same flags, the new standby gets the cluster ID of the old one.
        self.start_standby(self.standby());
        self.switch_over_without_faults().await?;
        self.wait_until_archived().await?;
        self.kill_primary_and_promote().await
    }

    /// Kills the standby, and makes changes that are compacted before it or the archive gets them,
    /// so that it needs a full backup. Returns what the standby had before.
    async fn compact_past_standby(&self, transactions: u64) -> CheckResult<Contents> {
        let standby = self.standby();
        self.wait_for_catch_up(standby).await?;
        let before = Contents::from_node(
            &wait_for("a leader", async || standby.up_to_date_leader().await).await?,
        );
        standby.kill();

        self.object_store.condition_by_site.lock()[self.primary_site_number.get()]
            .failing_percent = 100;
        self.sleep_random_ms(2_000..3_000).await;
        // The background load keeps overwriting and deleting the keys under `hot/`.
        self.delete_prefix("hot/").await;
        self.fill_prefix("ballast/", transactions, BALLAST_KEY_BYTES)
            .await;
        self.compact(self.primary()).await;
        self.primary().remove_compacted_revisions().await;
        self.object_store.condition_by_site.lock()[self.primary_site_number.get()]
            .failing_percent = 0;
        Ok(before)
    }

    async fn run_disaster_over_slow_link(&self) -> CheckResult {
        let _faults_paused = self.fault_lock.write().await;
        self.compact_past_standby(LARGE_BACKUP_TRANSACTIONS).await?;
        self.check_archive().await?;

        let site = self.standby().number;
        self.object_store.condition_by_site.lock()[site] = SLOW_LINK;
        self.kill_primary_and_promote().await?;

        self.object_store.condition_by_site.lock()[site] = Condition::default();
        self.delete_prefix("ballast/").await;
        Ok(())
    }

    async fn run_disaster_while_seeding(&self) -> CheckResult {
        let _faults_paused = self.fault_lock.write().await;
        let transactions = 20;
        let before = self.compact_past_standby(transactions).await?;
        let standby = self.standby();
        standby.start();

        // Wait for up to 20 s until the standby has applied a part of the backup: more than 30 of
        // its 160 new keys. The short pause keeps this state from being missed.
        for _ in 0..5_000 {
            let is_halfway = standby.leader().is_some_and(|node| {
                node.store().with_state(|state| {
                    matches!(state.role(), Role::Seeding { .. })
                        && state.keys() > before.values.len() + 30
                })
            });
            if is_halfway {
                break;
            }
            sleep(Duration::from_millis(4)).await;
        }

        standby.kill();
        self.primary().kill();
        standby.start();
        let was_seeding = matches!(
            wait_for("a leader", async || standby.role().await).await?,
            Role::Seeding { .. }
        );
        self.expect_forced_promotion(standby, before.revision)
            .await?;

        let after = Contents::from_node(
            &wait_for("a leader", async || standby.up_to_date_leader().await).await?,
        );
        let count_ballast_keys = |contents: &Contents| {
            contents
                .values
                .keys()
                .filter(|key| key.starts_with(b"ballast/"))
                .count()
        };
        // A standby that follows the archive can get the rest of the backup from there. Any other
        // must return to the state that it had before.
        if was_seeding
            && !self.setup.follows_archive
            && count_ballast_keys(&after) != count_ballast_keys(&before)
        {
            return Err("the promoted cluster has a part of a backup".to_owned());
        }

        self.delete_prefix("ballast/").await;
        Ok(())
    }

    async fn run_disaster_without_key(&self) -> CheckResult {
        let standby = self.standby();
        self.wait_for_catch_up(standby).await?;
        let flags = self.standby_flags(self.primary());
        // `--standby-identity` names the key. It is the last flag, if it is present.
        let flags_without_key = flags.split("--standby-identity").next().unwrap_or_default();
        self.restart(standby, flags_without_key).await;

        self.wait_until_archived().await?;
        self.primary().kill();
        self.request_planned_promotion(standby).await?;
        if self.wait_for_promotion_result(standby).await?.is_some() {
            return Err(
                "a promotion without force succeeds although the primary is down".to_owned(),
            );
        }

        self.expect_forced_promotion(standby, NO_SAFE_REVISION)
            .await?;
        self.restart(standby, &flags).await;
        Ok(())
    }

    async fn run_standby_lost_after_fencing(&self) -> CheckResult {
        let primary = self.primary();
        let standby = self.standby();
        self.wait_for_catch_up(standby).await?;
        self.request_planned_promotion(standby).await?;

        let is_fenced = |node: kv_node::Node| {
            matches!(
                node.store().with_state(kv_core::State::role),
                Role::Fenced { .. }
            )
        };
        // Poll often, for up to 10 s, to catch the standby between fencing and taking over.
        for _ in 0..5_000 {
            if primary.leader().is_some_and(is_fenced) {
                break;
            }
            sleep(Duration::from_millis(2)).await;
        }
        // Without a fence, this is an ordinary switchover.
        if !primary.leader().is_some_and(is_fenced) {
            return self.verify_promotion_and_switch().await.map(drop);
        }

        // The standby is lost, so the fenced primary is promoted by force to accept writes again.
        standby.is_write_loss_expected.set(true);
        standby.kill();
        self.object_store.condition_by_site.lock()[primary.number].latency_ms = 800;
        self.expect_forced_promotion(primary, NO_SAFE_REVISION)
            .await?;
        self.sleep_random_ms(5_000..8_000).await;
        self.object_store.condition_by_site.lock()[primary.number].latency_ms = 0;

        // The standby's promotion is still pending.
        standby.start();
        self.sleep_random_ms(5_000..25_000).await;
        Ok(())
    }

    async fn run_empty_disks(&self) -> CheckResult {
        let primary = self.primary();
        let standby = self.standby();
        let faults_paused = self.fault_lock.write().await;
        let copied_revision = self.wait_for_catch_up(standby).await?;
        let safe_revision = self.check_archive().await?;

        // The primary loses its disks, and starts as a new cluster while the standby is down.
        // Faults must not delete objects from the archive while no primary can repair the loss.
        self.may_lose_objects.set(false);
        primary.wipe();
        primary.is_write_loss_expected.set(true);
        standby.kill();
        drop(faults_paused);

        primary.set_flags(&self.archive_flags());
        primary.start();
        wait_for("a write", async || self.write_key(primary).await).await?;
        // Try to overtake the revision of the lost cluster, with at most 400 writes. After the
        // compaction, the revisions no longer show that this is another history.
        for _ in 0..(2 * safe_revision + 100).min(400) {
            self.write_key(primary).await;
        }
        self.compact(primary).await;

        // The lost data must still be available, both from the standby and from the archive.
        standby.start();
        self.sleep_random_ms(10_000..15_000).await;
        if self.chance_percent(50) {
            return self.expect_forced_promotion(standby, copied_revision).await;
        }
        standby.is_write_loss_expected.set(true);
        self.restore_primary(safe_revision).await
    }

    async fn run_restore(&self) -> CheckResult {
        let faults_paused = self.fault_lock.write().await;
        self.restart(self.primary(), &self.archive_flags()).await;
        self.wait_for_catch_up(self.standby()).await?;
        self.check_archive().await?;

        // A clean shutdown archives the last write, so the restore must contain it.
        let last_revision =
            wait_for("a write", async || self.write_key(self.primary()).await).await?;
        self.primary().stop().await;
        self.may_lose_objects.set(false);
        self.restore_primary(last_revision).await?;
        self.standby().is_write_loss_expected.set(true);
        drop(faults_paused);

        // Sometimes the restored cluster is killed and restored in turn.
        if self.chance_percent(40) {
            let safe_revision = self.wait_until_archived().await?;
            self.primary().kill();
            self.restore_primary(safe_revision).await?;
        }

        self.wait_until_archived().await?;
        self.check_follows_or_reports_error(self.standby()).await
    }

    /// A standby must either receive the primary's writes, or report an error in its status.
    async fn check_follows_or_reports_error(&self, site: &Site) -> CheckResult {
        let written_revision =
            wait_for("a write", async || self.write_key(self.primary()).await).await?;

        let _faults_paused = self.fault_lock.write().await;
        // An error of an earlier fault must not count.
        sleep(Duration::from_secs(35)).await;

        poll_within(ERROR_REPORT_TIMEOUT, async || {
            let contents = Contents::from_node(&site.leader()?);
            let has_write = self
                .ledger
                .borrow()
                .check_keys_up_to(&contents, written_revision)
                .is_ok();
            sleep(Duration::from_secs(2)).await;
            (has_write || site.status().standby?.error.is_some()).then_some(())
        })
        .await
        .ok_or_else(|| {
            format!(
                "a standby that was left behind says {:?}",
                site.status().standby
            )
        })
    }

    async fn run_practice_restore(&self) -> CheckResult {
        let spare = &self.sites[SPARE_SITE];
        let faults_paused = self.fault_lock.write().await;
        // A standby that has not chosen its source yet could take the restored cluster.
        self.wait_for_catch_up(self.standby()).await?;
        self.check_archive().await?;

        // Restore the archive at the spare site, and run it with the flags of the primary.
        let restored = self
            .read_archive(DEFAULT_TIMELINE, Point::Newest)
            .await
            .map_err(|error| error.to_string())?;
        let last_known_timeline = self
            .archive
            .timeline_numbers()
            .await
            .map_err(|error| error.to_string())?
            .pop();

        let revision_change = if self.chance_percent(50) {
            SKIP
        } else {
            bump(0)
        };
        self.restore_site(spare, &restored, revision_change)?;
        spare.is_write_loss_expected.set(true);
        spare.set_flags(&if self.chance_percent(50) {
            self.archive_flags()
        } else {
            self.standby_flags(self.standby())
        });
        spare.start();
        self.may_lose_objects.set(false);
        drop(faults_paused);
        self.sleep_random_ms(30_000..60_000).await;

        // A restore must still return the data of the primary, and the standby must still follow.
        let _faults_paused = self.fault_lock.write().await;
        let safe_revision = self.wait_until_archived().await?;
        poll_within(Duration::from_secs(45), async || {
            match self.read_archive(DEFAULT_TIMELINE, Point::Newest).await {
                // A restore may ask the user to choose between the two clusters.
                Err(ArchiveError::NoPoint(reason)) if reason.contains("--timeline") => Some(()),
                restored => {
                    let contents = Contents::from_restore(&restored.ok()?).ok()?;
                    self.ledger
                        .borrow()
                        .check_keys_up_to(&contents, safe_revision)
                        .ok()
                }
            }
        })
        .await
        .ok_or("a restore takes the cluster for practice, and not production")?;
        self.wait_for_catch_up(self.standby()).await?;

        // Stop the restored cluster, and remove the timelines that it has created.
        let primary_timeline = self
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
            if Some(number) > last_known_timeline && Some(number) != primary_timeline {
                for path in self
                    .object_store
                    .find_paths(&format!("archive/{number:04}/"))
                    .await
                {
                    self.object_store.remove(&path).await;
                }
            }
        }

        self.check_archive().await.map(drop)
    }

    async fn run_second_standby(&self) -> CheckResult {
        let spare = &self.sites[SPARE_SITE];
        self.wait_until_archived().await?;
        self.start_standby(spare);
        self.wait_for_catch_up(spare).await?;

        if !self.try_planned_promotion().await? {
            return Ok(());
        }
        self.wait_until_archived().await?;
        self.check_follows_or_reports_error(spare).await?;

        self.request_planned_promotion(spare).await?;
        // The request has cleared this flag, but the promotion must fail and leave the primary
        // writable.
        self.must_stay_writable.set(true);
        match self.wait_for_promotion_result(spare).await? {
            Some(_) => Err("both standbys were promoted without force".to_owned()),
            None => Ok(()),
        }
    }

    async fn run_missing_flags(&self) -> CheckResult {
        let primary = self.primary();
        self.wait_until_archived().await?;

        // The second set of flags exists only if the archive is encrypted.
        let without_key = self
            .setup
            .recipient
            .as_ref()
            .map(|_| format!("--archive {ARCHIVE_URL}"));
        for flags in [Some(String::new()), without_key].into_iter().flatten() {
            self.restart(primary, &flags).await;
            wait_for(
                &format!("a leader with the flags '{flags}' warns"),
                async || {
                    primary
                        .status()
                        .archive
                        .filter(|archive| archive.is_refused)
                },
            )
            .await?;
            self.sleep_random_ms(0..5_000).await;
        }

        self.restart(primary, &self.archive_flags()).await;
        Ok(())
    }

    async fn run_large_deletion(&self) -> CheckResult {
        self.may_compact.set(false);
        // The 48 keys take 43 kB, and a record of the log holds at most 24 KiB.
        let (transactions, key_bytes) = (6, 900);
        self.fill_prefix("large/", transactions, key_bytes).await;
        if self.chance_percent(50) {
            self.wait_for_catch_up(self.standby()).await?;
        }

        self.delete_prefix("large/").await;
        self.wait_for_catch_up(self.standby()).await?;
        self.start_standby(self.standby());
        self.wait_for_catch_up(self.standby()).await.map(drop)
    }

    async fn run_lost_objects(&self) -> CheckResult {
        let _faults_paused = self.fault_lock.write().await;
        let site = self.primary_site_number.get();
        self.check_archive().await?;

        // A conflict during the upload of merged segments must not damage the archive.
        self.object_store.condition_by_site.lock()[site].conflicts_once = true;
        let count_problems = async || {
            self.archive.timelines().await.map_or(0, |timelines| {
                timelines
                    .iter()
                    .map(|timeline| timeline.problems.len())
                    .sum::<usize>()
            })
        };
        let problems_before = count_problems().await;
        let conflict = poll_within(Duration::from_secs(60), async || {
            self.write_key(self.primary()).await;
            (!self.object_store.condition_by_site.lock()[site].conflicts_once).then_some(())
        })
        .await;
        // The conflict may never occur, because a short retention can remove segments before they
        // are merged.
        if conflict.is_some() {
            sleep(Duration::from_secs(2)).await;
            if count_problems().await > problems_before {
                return Err("a conflict has cost segments".to_owned());
            }
        }
        self.object_store.condition_by_site.lock()[site].conflicts_once = false;

        // Remove the data of all full backups.
        for path in self.object_store.find_paths(".db").await {
            self.object_store.remove(&path).await;
        }
        self.lose_object().await;
        self.check_archive().await.map(drop)
    }

    async fn run_slow_upload(&self) -> CheckResult {
        let _faults_paused = self.fault_lock.write().await;
        self.fill_prefix("ballast/", LARGE_BACKUP_TRANSACTIONS, BALLAST_KEY_BYTES)
            .await;
        self.wait_until_archived().await?;

        let site = self.primary_site_number.get();
        self.object_store.condition_by_site.lock()[site] = SLOW_LINK;
        // Without any backup in the archive, the leader has to upload a new one.
        for path in self.object_store.find_paths("/backup/").await {
            self.object_store.remove(&path).await;
        }
        // The `.info` object of a backup is written last.
        wait_for("a backup arrives over a slow link", async || {
            self.object_store.find_paths(".info").await.pop()
        })
        .await?;

        self.object_store.condition_by_site.lock()[site] = Condition::default();
        self.delete_prefix("ballast/").await;
        Ok(())
    }

    async fn run_clock_step(&self) -> CheckResult {
        let _faults_paused = self.fault_lock.write().await;
        self.may_compact.set(false);
        self.check_archive().await?;
        let primary = self.primary();
        let node = wait_for("a leader", async || primary.up_to_date_leader().await).await?;
        let now_ms = || START_MS + self.trace.now_ns() / 1_000_000;

        // A sample is a correct time, and the range of revisions that may have been current then.
        let mut samples = Vec::new();
        for error_ms in [0, self.draw_clock_error_ms(), 0] {
            primary
                .machines
                .borrow()
                .iter()
                .for_each(|machine| machine.set_clock_error(error_ms));
            let write_count = if error_ms == 0 { 3 } else { 20 };
            for _ in 0..write_count {
                wait_for("a write", async || self.write_key(primary).await).await?;
                let revision_min = node.store().revision();
                let unix_ms = now_ms();
                sleep(Duration::from_millis(300)).await;
                samples.push((unix_ms, revision_min..=node.store().revision()));
            }
        }

        self.wait_until_archived().await?;
        // Both the store and the archive must map the time of a sample to one of its revisions.
        let mut resolver = TimeResolver::default();
        for (unix_ms, revisions) in samples.into_iter().step_by(2) {
            let in_store = resolver
                .resolve(node.store(), unix_ms, now_ms())
                .map_err(|fault| fault.to_string())?;
            let in_archive = self
                .read_archive(DEFAULT_TIMELINE, Point::Time(unix_ms))
                .await
                .ok()
                .map(|restored| restored.reached.revision);

            // A time that the clock step has made ambiguous may give no revision, but never a wrong
            // one.
            for found in [
                in_store.ok().and_then(|resolved| resolved.current),
                in_archive,
            ]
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
