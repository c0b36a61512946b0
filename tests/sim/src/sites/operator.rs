//! The operator's procedures, as the manual describes them.
//!
//! A site is a cluster. The ledger tracks acknowledged writes.

use std::{fs::File, time::Duration};

use kv_archive::{ArchiveError, Point, Restored};
use kv_backup::RevisionChange;
use kv_core::{Command, Promotion, RevisionSkip, Role, StandbyChange};
use kv_proto::copies::StandbyState;
use tokio::time::{Instant, sleep};

use super::{
    ARCHIVE_URL, CheckResult, SPARE_SITE, World,
    ledger::{Contents, has_skipped},
    site::Site,
};
use crate::net::Host;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for any step that must succeed. It is long, because faults continue meanwhile.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(400);

/// Makes `read_archive` choose the timeline that a restore without `--timeline` uses.
pub(super) const DEFAULT_TIMELINE: Option<u32> = None;

/// What a restore does by default.
pub(super) const SKIP: RevisionChange = RevisionChange::Skip {
    skip: RevisionSkip::KeepHistory,
};

/// `--bump-revision`, or for 0 `--skip-revisions=false`.
pub(super) fn bump(revisions_skipped: i64) -> RevisionChange {
    RevisionChange::Bump(kv_backup::Changes { revisions_skipped })
}

/// Waits until `probe` has a result. Returns `None` after the timeout.
pub(super) async fn poll_within<T>(
    timeout: Duration,
    probe: impl AsyncFn() -> Option<T>,
) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let result = probe().await;
        if result.is_some() || Instant::now() >= deadline {
            return result;
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn wait_for<T>(
    description: &str,
    probe: impl AsyncFn() -> Option<T>,
) -> CheckResult<T> {
    poll_within(STEP_TIMEOUT, probe)
        .await
        .ok_or_else(|| format!("this does not happen: {description}"))
}

fn ignore_progress(_stage: &'static str, _done: u64, _total: u64) {}

impl World {
    pub(super) fn archive_flags(&self) -> String {
        let encryption = self
            .setup
            .recipient
            .as_ref()
            .map_or(String::new(), |key| format!("--encrypt-to {key}"));
        format!(
            "--archive {ARCHIVE_URL} --archive-retention {} {encryption}",
            self.setup.retention
        )
    }

    pub(super) fn standby_flags(&self, primary: &Site) -> String {
        let source = if self.setup.follows_archive {
            format!(
                "{ARCHIVE_URL} --standby-identity {}",
                self.temp_dir.join("key").display()
            )
        } else {
            primary.client_urls()
        };
        format!("{} --standby-of {source}", self.archive_flags())
    }

    pub(super) async fn set_up(&self) -> CheckResult {
        self.primary().set_flags(&self.archive_flags());
        self.primary().start();
        wait_for("the first write", async || {
            self.write_key(self.primary()).await
        })
        .await?;

        self.start_standby(self.standby());
        // With these flags, the primary follows the standby after a switchover.
        if self.chance_percent(70) {
            self.restart(self.primary(), &self.standby_flags(self.standby()))
                .await;
        }
        Ok(())
    }

    pub(super) async fn restart(&self, site: &Site, flags: &str) {
        site.set_flags(flags);
        site.stop().await;
        site.start();
    }

    /// Starts a site as a standby, with empty disks.
    pub(super) fn start_standby(&self, site: &Site) {
        self.trace
            .log(format_args!("site {} starts as a new standby", site.number));
        site.wipe();
        site.is_write_loss_expected.set(false);
        site.set_flags(&self.standby_flags(self.primary()));
        site.start();
    }

    /// Writes a key to the primary, and waits until `site` has replicated it. Returns the revision
    /// of the write.
    pub(super) async fn wait_for_catch_up(&self, site: &Site) -> CheckResult<i64> {
        let written_revision =
            wait_for("a write", async || self.write_key(self.primary()).await).await?;

        wait_for("the standby catches up", async || {
            let node = site.leader()?;
            let has_write = node.store().revision() >= written_revision
                && !matches!(
                    node.store().with_state(kv_core::State::role),
                    Role::Seeding { .. }
                );
            has_write.then_some(written_revision)
        })
        .await
        .map_err(|error| format!("{error}: {:?}", site.status().standby))
    }

    /// Writes a key to the primary, and waits until its status says that the write can be restored
    /// from the archive. Returns the revision of the write.
    pub(super) async fn wait_until_archived(&self) -> CheckResult<i64> {
        let written_revision =
            wait_for("a write", async || self.write_key(self.primary()).await).await?;

        wait_for("the archive has a write", async || {
            let archive = self.primary().status().archive?;
            (archive.backup_unix_ms.is_some() && archive.revision >= Some(written_revision))
                .then_some(written_revision)
        })
        .await
        .map_err(|error| format!("{error}: {:?}", self.primary().status().archive))
    }

    /// Requests a promotion as `standby promote` does, but does not wait for its result.
    pub(super) async fn request_promotion(&self, site: &Site, is_forced: bool) -> CheckResult {
        self.trace.log(format_args!(
            "site {} is to be promoted, with force: {is_forced}",
            site.number
        ));
        self.must_stay_writable.set(false);
        let id = if is_forced {
            Promotion::Forced
        } else {
            let random_id = self.random_in(1..1 << 32);
            Promotion::Planned(random_id)
        }
        .id();

        wait_for(
            "the cluster takes the request for a promotion",
            async || {
                let node = site.up_to_date_leader().await?;
                // A new standby also has the role of a primary until it copies something, so a
                // cluster to which nothing was ever written (`is_unused`) does not count.
                let is_primary = node
                    .store()
                    .with_state(|state| state.role() == Role::Primary && !state.is_unused());
                if is_primary {
                    Some(())
                } else {
                    site.execute(Command::Standby(StandbyChange::Cutover { id }))
                        .await
                        .map(drop)
                }
            },
        )
        .await
    }

    /// Waits for the end of a promotion. If it has succeeded, returns what the cluster has.
    pub(super) async fn wait_for_promotion_result(
        &self,
        site: &Site,
    ) -> CheckResult<Option<Contents>> {
        wait_for("the promotion ends", async || {
            let node = site.up_to_date_leader().await?;
            // The source is what a standby replicates. It also records a pending promotion.
            let source = node.store().with_state(|state| state.source().copied());
            // The promotion is still in progress.
            if Promotion::from_source(source).is_some() {
                return None;
            }

            // A cluster that still has a source was not promoted.
            Some(source.is_none().then(|| Contents::from_node(&node)))
        })
        .await
        .map_err(|error| format!("{error}: {:?}", site.status().standby))
    }

    /// Promotes without force. Returns whether that has succeeded.
    pub(super) async fn try_planned_promotion(&self) -> CheckResult<bool> {
        let is_forced = false;
        self.request_promotion(self.standby(), is_forced).await?;
        self.verify_promotion_and_switch().await
    }

    /// Waits for the promotion of the standby, and returns whether it has succeeded. If so, the
    /// standby must have every acknowledged write, and becomes the primary.
    pub(super) async fn verify_promotion_and_switch(&self) -> CheckResult<bool> {
        let Some(contents) = self.wait_for_promotion_result(self.standby()).await? else {
            return Ok(false);
        };
        self.ledger.borrow().check_no_lost_writes(&contents)?;
        self.set_primary(self.standby());
        Ok(true)
    }

    /// Promotes by force. All keys up to `safe_revision` must survive, and so must all that the
    /// standby has already copied. Returns whether the promotion has succeeded.
    pub(super) async fn try_forced_promotion(
        &self,
        site: &Site,
        safe_revision: i64,
    ) -> CheckResult<bool> {
        let leader = wait_for("a leader", async || site.up_to_date_leader().await).await?;
        // A standby is complete if it has copied something, and is not in the middle of a backup.
        let (revision, was_complete) = leader.store().with_state(|state| {
            (
                state.revision(),
                !state.is_unused() && !matches!(state.role(), Role::Seeding { .. }),
            )
        });

        let is_forced = true;
        self.request_promotion(site, is_forced).await?;
        let Some(contents) = self.wait_for_promotion_result(site).await? else {
            return if was_complete {
                Err(format!(
                    "a complete standby cannot be promoted by force: {:?}",
                    site.status().standby
                ))
            } else {
                Ok(false)
            };
        };

        // A skip means that the standby has taken over without the primary, whose latest
        // writes may be lost. Otherwise the primary has handed over, and nothing may be lost.
        if has_skipped(revision, contents.revision) {
            let other_site = &self.sites[1 - site.number];
            other_site.is_write_loss_expected.set(true);
            let required_revision = if was_complete {
                safe_revision.max(revision)
            } else {
                safe_revision
            };
            self.ledger
                .borrow()
                .check_keys_up_to(&contents, required_revision)?;
            self.ledger.borrow_mut().forget_lost_writes(&contents);
        }

        self.ledger.borrow().check_no_lost_writes(&contents)?;
        self.set_primary(site);
        Ok(true)
    }

    fn set_primary(&self, site: &Site) {
        self.trace
            .log(format_args!("site {} is production", site.number));
        self.primary_site_number.set(site.number);
        self.must_stay_writable.set(true);
    }

    /// Reads the state at `point` as `snapshot restore` does, from `timeline` or the default one.
    pub(super) async fn read_archive(
        &self,
        timeline: Option<u32>,
        point: Point,
    ) -> Result<Restored, ArchiveError> {
        let mut timelines = self.archive.timelines().await?;
        timelines.retain(|candidate| timeline.is_none_or(|number| number == candidate.number));
        self.archive
            .restore(&timelines, point, &self.temp_dir, &ignore_progress)
            .await
    }

    /// `snapshot restore` on each machine of a site, with empty disks.
    pub(super) fn restore_site(
        &self,
        site: &Site,
        restored: &Restored,
        revision_change: RevisionChange,
    ) -> CheckResult {
        self.trace.log(format_args!(
            "site {} is restored to revision {} of timeline {}",
            site.number, restored.reached.revision, restored.timeline
        ));
        site.wipe();

        for host in site.hosts() {
            self.write_restore_files(host, restored, revision_change)
                .map_err(|error| format!("cannot restore: {error}"))?;
        }
        Ok(())
    }

    fn write_restore_files(
        &self,
        host: Host,
        restored: &Restored,
        revision_change: RevisionChange,
    ) -> anyhow::Result<()> {
        let dir = self.temp_dir.join(format!("{host}"));
        std::fs::create_dir_all(&dir)?;

        restored.write(
            File::create(dir.join(kv_backup::RESTORE_FILE))?,
            &ignore_progress,
        )?;
        // Record which history the restored cluster continues.
        // It gets no help from the archive's other timelines, as with a backup file.
        let issued_revision = 0;
        restored.parent(issued_revision).save(&dir)?;
        Ok(revision_change.save(&dir)?)
    }

    /// Replaces the primary with a restore, as "Restoring a cluster" in docs/operating/archive.md
    /// describes. All keys up to `safe_revision` must survive.
    pub(super) async fn restore_primary(&self, safe_revision: i64) -> CheckResult {
        let restored = self
            .read_archive(DEFAULT_TIMELINE, Point::Newest)
            .await
            .map_err(|error| format!("cannot restore: {error}"))?;
        let contents = Contents::from_restore(&restored).map_err(|error| error.to_string())?;
        self.ledger
            .borrow()
            .check_keys_up_to(&contents, safe_revision)?;

        let revision_change = match self.random_in(0..4) {
            0 => bump(0),
            1 => bump(1_000_000),
            _ => SKIP,
        };
        self.replace_primary(&restored, revision_change)
    }

    /// Starts the primary's site from a restored state.
    pub(super) fn replace_primary(
        &self,
        restored: &Restored,
        revision_change: RevisionChange,
    ) -> CheckResult {
        let contents = Contents::from_restore(restored).map_err(|error| error.to_string())?;
        let site = self.primary();
        self.restore_site(site, restored, revision_change)?;
        self.ledger.borrow_mut().forget_lost_writes(&contents);

        site.is_write_loss_expected.set(false);
        site.set_flags(&self.archive_flags());
        site.start();
        self.set_primary(site);
        Ok(())
    }

    /// Ends a drill, by bringing back a running primary and a standby that follows it.
    pub(super) async fn return_to_normal_operation(&self) -> CheckResult {
        self.sites[SPARE_SITE].kill();
        self.may_compact.set(true);
        self.primary().start();

        // A promotion was requested, but has not succeeded. As "If the promotion fails" in
        // docs/operating/standby.md advises, the command is run again.
        if !self.must_stay_writable.get() {
            let _faults_paused = self.fault_lock.write().await;
            self.standby().start();
            self.wait_for_promotion_result(self.standby()).await?;
            let deadline = Instant::now() + STEP_TIMEOUT;
            while !self.try_planned_promotion().await? {
                if Instant::now() > deadline {
                    return Err(format!(
                        "the promotion keeps failing: {:?}",
                        self.standby().status().standby
                    ));
                }
                self.sleep_random_ms(1_000..2_000).await;
            }
        }

        // Faults may delete objects from the archive again, because a primary can repair the loss.
        self.may_lose_objects.set(true);
        let standby = self.standby();
        let state = standby.status().standby.and_then(|standby| standby.state());
        if standby.is_write_loss_expected.get() || !standby.should_be_running.get() {
            // A new standby follows the archive's default timeline, which must be the primary's.
            self.wait_until_archived().await?;
            self.start_standby(standby);
        } else if state != Some(StandbyState::Following) {
            self.restart(standby, &self.standby_flags(self.primary()))
                .await;
        }
        self.wait_for_catch_up(standby).await.map(drop)
    }
}
