//! The operator's procedures, as the manual describes them.

use std::{fs::File, time::Duration};

use kv_archive::{ArchiveError, Point, Restored};
use kv_core::{
    Command, StandbyChange,
    internals::{Epoch, Promotion, Role, role},
};
use kv_proto::copies::StandbyState;
use tokio::time::{Instant, sleep};

use super::{Checked, SPARE, URL, World, ledger::Contents, site::Site};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for any step that must succeed. It is long, because faults continue meanwhile.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(400);

/// Waits until `probe` has a result.
pub(super) async fn within<T>(time: Duration, probe: impl AsyncFn() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + time;
    loop {
        let found = probe().await;
        if found.is_some() || Instant::now() >= deadline {
            return found;
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn until<T>(what: &str, probe: impl AsyncFn() -> Option<T>) -> Checked<T> {
    within(STEP_TIMEOUT, probe)
        .await
        .ok_or_else(|| format!("this does not happen: {what}"))
}

impl World {
    pub(super) fn archive_flags(&self) -> String {
        let encryption = self
            .setup
            .recipient
            .as_ref()
            .map_or(String::new(), |key| format!("--encrypt-to {key}"));
        format!(
            "--archive {URL} --archive-retention {} {encryption}",
            self.setup.retention
        )
    }

    pub(super) fn standby_flags(&self, of: &Site) -> String {
        let source = if self.setup.follows_archive {
            format!(
                "{URL} --standby-identity {}",
                self.files.join("key").display()
            )
        } else {
            of.client_urls()
        };
        format!("{} --standby-of {source}", self.archive_flags())
    }

    pub(super) async fn set_up(&self) -> Checked {
        self.primary().set_flags(&self.archive_flags());
        self.primary().start();
        until("the first write", async || {
            self.write_key(self.primary()).await
        })
        .await?;
        self.start_standby(self.standby());
        if self.percent(70) {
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
            .say(format_args!("site {} starts as a new standby", site.number));
        site.wipe();
        site.is_outcast.set(false);
        site.set_flags(&self.standby_flags(self.primary()));
        site.start();
    }

    /// Waits until a standby has a write that is made now. Returns its revision.
    pub(super) async fn catch_up(&self, site: &Site) -> Checked<i64> {
        let written = until("a write", async || self.write_key(self.primary()).await).await?;
        let has_it = async || {
            let node = site.leader()?;
            (node.store().revision() >= written
                && !matches!(node.store().with_state(role), Role::Seeding { .. }))
            .then_some(written)
        };
        until("the standby catches up", has_it)
            .await
            .map_err(|what| format!("{what}: {:?}", site.status().standby))
    }

    /// Waits until the status says that a write that is made now can be restored. Returns its
    /// revision.
    pub(super) async fn archived(&self) -> Checked<i64> {
        let written = until("a write", async || self.write_key(self.primary()).await).await?;
        let is_safe = async || {
            let archive = self.primary().status().archive?;
            (archive.backup_unix_ms.is_some() && archive.revision >= Some(written))
                .then_some(written)
        };
        until("the archive has a write", is_safe)
            .await
            .map_err(|what| format!("{what}: {:?}", self.primary().status().archive))
    }

    /// `standby promote`, up to where the command begins to wait.
    pub(super) async fn ask_promotion(&self, site: &Site, is_forced: bool) -> Checked {
        self.trace.say(format_args!(
            "site {} is to be promoted, with force: {is_forced}",
            site.number
        ));
        self.must_stay_writable.set(false);
        let id = if is_forced {
            Promotion::Forced
        } else {
            Promotion::Planned(self.among(1..1 << 32))
        }
        .id();
        let asked = async || {
            let node = site.current().await?;
            let is_primary = node
                .store()
                .with_state(|state| role(state) == Role::Primary && !state.is_unused());
            if is_primary {
                Some(())
            } else {
                site.ask(Command::Standby(StandbyChange::Cutover { id }))
                    .await
                    .map(drop)
            }
        };
        until("the cluster takes the request for a promotion", asked).await
    }

    /// Waits for the end of a promotion. If it has succeeded, returns what the cluster has.
    pub(super) async fn await_promotion(&self, site: &Site) -> Checked<Option<Contents>> {
        let ended = async || {
            let node = site.current().await?;
            let source = node.store().with_state(|state| state.source().copied());
            Promotion::from_source(source)
                .is_none()
                .then(|| source.is_none().then(|| Contents::of_node(&node)))
        };
        until("the promotion ends", ended)
            .await
            .map_err(|what| format!("{what}: {:?}", site.status().standby))
    }

    /// Promotes without force. Returns whether that has succeeded.
    pub(super) async fn promote(&self) -> Checked<bool> {
        self.ask_promotion(self.standby(), false).await?;
        self.finish_promotion().await
    }

    pub(super) async fn finish_promotion(&self) -> Checked<bool> {
        let Some(contents) = self.await_promotion(self.standby()).await? else {
            return Ok(false);
        };
        self.ledger.borrow().check_whole(&contents)?;
        self.declare(self.standby());
        Ok(true)
    }

    /// Promotes by force. All keys up to `safe` must survive, and so must all that the cluster has.
    /// Returns whether it has succeeded.
    pub(super) async fn force(&self, site: &Site, safe: i64) -> Checked<bool> {
        let before = until("a leader", async || site.current().await).await?;
        let (revision, was_complete) = before.store().with_state(|state| {
            (
                state.revision(),
                !state.is_unused() && !matches!(role(state), Role::Seeding { .. }),
            )
        });
        self.ask_promotion(site, true).await?;
        let Some(contents) = self.await_promotion(site).await? else {
            return if was_complete {
                Err(format!(
                    "a complete standby cannot be promoted by force: {:?}",
                    site.status().standby
                ))
            } else {
                Ok(false)
            };
        };
        if Epoch::from_revision(contents.revision) > Epoch::from_revision(revision) {
            self.sites[1 - site.number].is_outcast.set(true);
            self.ledger.borrow().check_keys(
                &contents,
                if was_complete {
                    safe.max(revision)
                } else {
                    safe
                },
            )?;
            self.ledger.borrow_mut().write_off(&contents);
        }
        self.ledger.borrow().check_whole(&contents)?;
        self.declare(site);
        Ok(true)
    }

    fn declare(&self, site: &Site) {
        self.trace
            .say(format_args!("site {} is production", site.number));
        self.production.set(site.number);
        self.must_stay_writable.set(true);
    }

    /// What `snapshot restore` reads.
    pub(super) async fn read_archive(
        &self,
        timeline: Option<u32>,
        point: Point,
    ) -> Result<Restored, ArchiveError> {
        let mut timelines = self.archive.timelines().await?;
        timelines.retain(|found| timeline.is_none_or(|number| number == found.number));
        self.archive
            .restore(&timelines, point, &self.files, &|_, _, _| {})
            .await
    }

    /// `snapshot restore` on each machine of a site, with empty disks.
    pub(super) fn restore(
        &self,
        site: &Site,
        restored: &Restored,
        revisions_skipped: i64,
    ) -> Checked {
        self.trace.say(format_args!(
            "site {} is restored to revision {} of timeline {}",
            site.number, restored.reached.revision, restored.timeline
        ));
        site.wipe();
        let write = |host| -> anyhow::Result<()> {
            let dir = self.files.join(format!("{host}"));
            std::fs::create_dir_all(&dir)?;
            restored.write(
                File::create(dir.join(kv_backup::RESTORE_FILE))?,
                &|_, _, _| {},
            )?;
            restored.parent().save(&dir)?;
            Ok(kv_backup::Changes { revisions_skipped }.save(&dir)?)
        };
        site.hosts()
            .into_iter()
            .try_for_each(write)
            .map_err(|error| format!("cannot restore: {error}"))
    }

    /// "Restoring a cluster", in place of production. All keys up to `safe` must survive.
    pub(super) async fn restore_production(&self, safe: i64) -> Checked {
        let restored = self
            .read_archive(None, Point::Newest)
            .await
            .map_err(|error| format!("cannot restore: {error}"))?;
        let contents = Contents::of_restore(&restored).map_err(|error| error.to_string())?;
        self.ledger.borrow().check_keys(&contents, safe)?;
        let site = self.primary();
        self.restore(
            site,
            &restored,
            if self.percent(50) { 1_000_000 } else { 0 },
        )?;
        self.ledger.borrow_mut().write_off(&contents);
        site.is_outcast.set(false);
        site.set_flags(&self.archive_flags());
        site.start();
        self.declare(site);
        Ok(())
    }

    /// Leads back to a primary with a standby that follows it.
    pub(super) async fn repair(&self) -> Checked {
        self.sites[SPARE].kill();
        self.may_compact.set(true);
        self.primary().start();
        // "If the promotion fails": the command is run again.
        if !self.must_stay_writable.get() {
            let _faults_paused = self.fault_lock.write().await;
            self.standby().start();
            self.await_promotion(self.standby()).await?;
            let deadline = Instant::now() + STEP_TIMEOUT;
            while !self.promote().await? {
                if Instant::now() > deadline {
                    return Err(format!(
                        "the promotion keeps failing: {:?}",
                        self.standby().status().standby
                    ));
                }
                self.pause(1_000..2_000).await;
            }
        }
        self.may_lose_objects.set(true);
        let standby = self.standby();
        let state = standby.status().standby.and_then(|standby| standby.state());
        if standby.is_outcast.get() || !standby.is_on.get() {
            // A new standby follows the timeline that is the default then.
            self.archived().await?;
            self.start_standby(standby);
        } else if state != Some(StandbyState::Following) {
            self.restart(standby, &self.standby_flags(self.primary()))
                .await;
        }
        self.catch_up(standby).await.map(drop)
    }
}
