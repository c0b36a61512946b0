//! `standby promote`: lets a standby accept writes. Its leader does the work; this asks for it, and
//! reports the result.

use std::time::{Duration, Instant};

use kv_archive::is_archive_url;
use kv_core::{Epoch, Lineage, Promotion, StandbyChange};
use kv_process::{errln, plain::EscapeControls, time};
use kv_proto::{
    cluster::Standby as ReplicationState,
    copies::StandbyState,
    internals::{StandbyStatus, format_duration_ms},
};

use crate::{
    commands::{CommandResult, Session},
    confirm::confirm,
    exit::{Exit, Failure},
    output::print,
    text::format_size,
};

const PROMOTE_HELP: &str = "\
--endpoints names the nodes of the standby. It makes the primary stop accepting writes, copies the last ones, and only then accepts \
writes itself, so nothing is lost. The primary can then follow it as the standby.

With --force, the standby copies what it still can, and proceeds even if the primary does not respond. Writes that it has not copied are lost, and it skips to a much \
higher revision, so that watchers read everything again. The old primary accepts writes until it sees this cluster or the archive.";

/// Interval between polls of a promotion's state.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two lines about the progress of a promotion.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of polls for a change to appear in the cluster report, which is up to a second
/// old.
const REPORT_POLLS_MAX: usize = 30;

/// Manage a standby started with `node --standby-of`
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "standby")]
pub(crate) enum StandbyCommand {
    /// Make the standby the primary
    #[command(after_help = PROMOTE_HELP)]
    Promote {
        /// Proceed even if the primary does not respond; its unreplicated writes are lost
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

impl Session {
    pub(crate) async fn run_standby_command(
        &self,
        StandbyCommand::Promote { force, yes }: &StandbyCommand,
    ) -> CommandResult {
        // `source` is the ID of the replicated cluster, and `None` in a cluster that accepts
        // writes.
        let before = self.client.standby().await?;
        if before.source.is_none() {
            let hint = "nothing was changed; --endpoints must name the nodes of the standby";
            return Err(Failure::new(
                Exit::Other,
                "this cluster already accepts writes",
                hint,
            ));
        }

        let report = self
            .poll_standby_report(is_standby)
            .await?
            .filter(is_standby)
            .ok_or_else(|| {
                Failure::new(
                    Exit::Other,
                    "this cluster is the target of `migrate`",
                    "promote it with `migrate --cutover`",
                )
            })?;
        // Without `--force`, the standby must copy the last writes from its source.
        let has_standby_of_flag = report.of.is_some();
        let can_copy = has_standby_of_flag && report.state() != Some(StandbyState::Diverged);
        if !force && !can_copy {
            let hint = "start its members with --standby-of first; or use --force, if the cluster that took over is lost";
            let state_description = report.in_words();
            return Err(Failure::new(
                Exit::Other,
                format!("this cluster {state_description}"),
                hint,
            ));
        }

        if *force {
            errln!(
                "If the primary does not answer: {}",
                describe_data_loss(&report)
            );
            errln!(
                "A forced promotion also discards the history, so earlier changes can no longer be undone or reverted"
            );
            if !yes {
                confirm("Promote? [y/N] ", "nothing was changed; pass --yes")?;
            }
        }

        let promotion = if *force {
            Promotion::Forced
        } else {
            // The ID 0 means no cutover, and IDs near `u64::MAX` are reserved.
            let cutover_id = u64::from(rand::random::<u32>()) + 1;
            Promotion::Planned(cutover_id)
        };
        let (after, lineage) = self.promote(promotion).await?;
        if after.source.is_some() {
            let is_fenced = report.state() == Some(StandbyState::Fenced);
            return Err(self.promotion_failure(*force, is_fenced).await?);
        }

        // A forced promotion begins a lineage, and a planned one counts up in the existing one.
        let forced_at = match lineage {
            Some(lineage) => {
                (lineage.began_by_force() && lineage.promotions == 0).then_some(lineage.since)
            }
            None => (Epoch::from_revision(after.revision) > Epoch::from_revision(before.revision))
                .then_some(after.revision),
        };
        let Some(first_revision) = forced_at else {
            print(
                "Promoted: this cluster accepts writes, and has all data from the old primary, which now rejects writes.\n",
            )?;
            return Ok(Exit::Ok);
        };

        self.print_forced_promotion(first_revision).await
    }

    async fn print_forced_promotion(&self, first_revision: i64) -> CommandResult {
        print(format!(
            "Promoted by force: this cluster accepts writes from revision {first_revision} on. Stop the other cluster, or keep its clients away from it.\n"
        ))?;

        // The promotion has already succeeded, so a failure to read the reason is ignored.
        let report = self
            .poll_standby_report(|report| report.forced_because.is_some())
            .await;
        if let Ok(Some(report)) = report
            && let Some(reason) = report.forced_because
        {
            errln!(
                "It could not copy any more writes: {}",
                EscapeControls(reason)
            );
        }
        Ok(Exit::Ok)
    }

    /// Asks for a promotion, and shows its progress until it has ended. Also returns the cluster's
    /// lineage at that point, if it has one.
    async fn promote(
        &self,
        promotion: Promotion,
    ) -> Result<(ReplicationState, Option<Lineage>), Failure> {
        let cutover = StandbyChange::Cutover { id: promotion.id() }
            .to_bytes()
            .expect("it is small");
        let mut state = self.client.change_standby(cutover.into()).await?;
        errln!("Waiting for the last writes of the primary");

        let mut history = None;
        let mut last_line = String::new();
        let mut last_progress_at = Instant::now();
        while state.has_cutover {
            tokio::time::sleep(POLL_INTERVAL).await;
            (history, state) = self.client.standby_and_history().await.map_err(|error| {
                Failure::new(
                    Exit::OutcomeUnknown,
                    format!("outcome unknown: {error}"),
                    "the promotion continues in the background: see `status`",
                )
            })?;

            if state.has_cutover && last_progress_at.elapsed() >= PROGRESS_INTERVAL {
                last_progress_at = Instant::now();
                let report = self.fetch_standby_report().await.ok().flatten();
                if let Some(line) = report
                    .as_ref()
                    .map(describe_progress)
                    .filter(|line| *line != last_line)
                {
                    errln!("  {}", EscapeControls(&line));
                    last_line = line;
                }
            }
        }
        let lineage = history.and_then(|json| serde_json::from_slice(&json).ok());
        Ok((state, lineage))
    }

    /// The leader's report on the standby, or `None` if it has none.
    async fn fetch_standby_report(&self) -> Result<Option<StandbyStatus>, Failure> {
        let (_cluster, archive_and_standby) = self.client.cluster_with_copies().await?;
        Ok(archive_and_standby.standby)
    }

    /// Polls the leader's report on the standby until it satisfies `is_expected`, or the limit of
    /// polls is reached. Returns the last report in either case, or `None` if the leader has none.
    async fn poll_standby_report(
        &self,
        is_expected: impl Fn(&StandbyStatus) -> bool,
    ) -> Result<Option<StandbyStatus>, Failure> {
        let mut report = None;
        for _ in 0..REPORT_POLLS_MAX {
            report = self.fetch_standby_report().await?;
            if report.as_ref().is_some_and(&is_expected) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(report)
    }

    /// The failure that explains why the promotion was given up. `Err` if the reason cannot be
    /// read.
    async fn promotion_failure(
        &self,
        is_forced: bool,
        is_fenced: bool,
    ) -> Result<Failure, Failure> {
        let report = self
            .poll_standby_report(|report| report.promotion_error.is_some())
            .await?
            .unwrap_or_default();
        let reason = report
            .promotion_error
            .as_deref()
            .unwrap_or("its leader has changed");

        let hint = if is_forced {
            "run this again".to_owned()
        } else if is_fenced {
            "see `status` on the other cluster; if that is lost, add --force here".to_owned()
        } else {
            format!(
                "run this again; if the primary is lost, add --force: {}",
                describe_data_loss(&report)
            )
        };

        Ok(Failure::new(
            Exit::Other,
            format!("not promoted: {}", EscapeControls(reason)),
            hint,
        ))
    }
}

fn is_standby(report: &StandbyStatus) -> bool {
    report.state() != Some(StandbyState::Primary)
}

/// One line about how much the standby has copied so far.
fn describe_progress(report: &StandbyStatus) -> String {
    let target_note = report
        .source_revision
        .filter(|source| *source > report.revision)
        .map_or(String::new(), |source| format!(" of {source}"));
    let detail = match (&report.download, &report.error) {
        (Some(download), _) => {
            let total = download
                .total_bytes
                .map_or(String::new(), |total| format!(" of {}", format_size(total)));
            format!(
                ", fetching a full backup: {}{total}",
                format_size(download.bytes)
            )
        }
        (None, Some(error)) => format!(", still trying: {error}"),
        (None, None) => String::new(),
    };

    format!("at revision {}{target_note}{detail}", report.revision)
}

/// What a forced promotion would lose.
fn describe_data_loss(report: &StandbyStatus) -> String {
    let lag_note = match report.source_revision {
        Some(reached) if reached > report.revision => {
            format!("; it is known to have reached revision {reached}")
        }
        _ => String::new(),
    };

    let source_url = report.of.as_deref();
    let last_in_sync_unix_ms = report.complete_unix_ms;
    let sync_note = match last_in_sync_unix_ms {
        // A standby is up to date with an archive even if the primary stopped uploading long ago.
        _ if source_url.is_some_and(is_archive_url) => {
            ". This cluster knows only what has reached the archive: `archive list` shows the time of its last change".to_owned()
        }
        Some(unix_ms) => format!(
            ". This cluster was last in sync with its source at {}, {} ago",
            time::local(unix_ms),
            format_duration_ms(report.lag_ms)
        ),
        None => String::new(),
    };

    format!(
        "its writes after revision {} will be missing{lag_note}{sync_note}",
        report.revision
    )
}
