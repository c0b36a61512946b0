//! `standby promote`: lets a standby accept writes. Its leader does the work; this asks for it, and reports the result.

use std::time::Duration;

use kv_archive::is_archive_url;
use kv_core::{ERA_REVISIONS, Source, StandbyChange};
use kv_process::{errln, plain::Plain, time};
use kv_proto::{cluster::duration, copies::Standby};

use crate::{
    commands::{Outcome, Session},
    exit::{Exit, Failure},
    output::print,
    rewrite::confirm,
};

const PROMOTE_HELP: &str = "\
--endpoints names the nodes of the standby. It makes the primary stop accepting writes, copies the last ones, and only then accepts \
writes itself, so nothing is lost. The primary can then follow it as the standby.

With --force, it goes ahead if the primary does not answer. Writes that it has not copied are missing then, and it skips to a much \
higher revision, so that watchers read everything again. The old primary accepts writes until it sees this cluster or the archive.";

/// Pause between two looks at a promotion.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// The report about a cluster is up to a second old, so it may take so many looks to show something new.
const REPORT_LOOKS: usize = 30;

/// Operate a standby, which `node --standby-of` starts
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "standby")]
pub(crate) enum StandbyCommand {
    /// Make the standby the primary
    #[command(after_help = PROMOTE_HELP)]
    Promote {
        /// Go ahead even if the primary does not answer, and lose its last writes
        #[arg(long)]
        force: bool,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
}

impl Session {
    pub(crate) async fn standby_command(
        &self,
        StandbyCommand::Promote { force, yes }: &StandbyCommand,
    ) -> Outcome {
        let before = self.client.standby().await?;
        if before.source.is_none() {
            let hint = "nothing was changed; --endpoints must name the nodes of the standby";
            return Err(Failure::new(
                Exit::Other,
                "this cluster already accepts writes",
                hint,
            ));
        }
        let report = self.standby_report(|_| true).await?.ok_or_else(|| {
            Failure::new(
                Exit::Other,
                "this cluster is a copy that `migrate` makes",
                "promote it with `migrate --cutover`",
            )
        })?;
        if !force && (report.of.is_none() || report.state == "diverged") {
            let hint = "start its members with --standby-of first; or use --force, if the cluster that took over is lost";
            return Err(Failure::new(
                Exit::Other,
                format!("this cluster {}", report.in_words()),
                hint,
            ));
        }
        if *force {
            errln!("If the primary does not answer: {}", missing(&report));
            if !yes {
                confirm("Promote? [y/N] ", "nothing was changed; pass --yes")?;
            }
        }
        let id = if *force {
            Source::FORCED
        } else {
            u64::from(rand::random::<u32>()) + 1
        };
        let cutover = StandbyChange::Cutover { id }.to_bytes().expect("it is small");
        let mut now = self.client.change_standby(cutover.into()).await?;
        errln!("Waiting for the last writes of the primary");
        while now.has_cutover {
            tokio::time::sleep(LOOK_INTERVAL).await;
            now = self.client.standby().await.map_err(|error| {
                Failure::new(
                    Exit::OutcomeUnknown,
                    format!("outcome unknown: {error}"),
                    "the promotion goes on by itself: see `status`",
                )
            })?;
        }
        if now.source.is_some() {
            let is_fenced = report.state == "fenced";
            return Err(self.given_up(*force, is_fenced).await?);
        }
        print(match now.revision / ERA_REVISIONS > before.revision / ERA_REVISIONS {
            true => format!(
                "Promoted by force: this cluster accepts writes from revision {} on. Stop the other cluster, or keep its clients away from it.\n",
                now.revision - now.revision % ERA_REVISIONS
            ),
            false => "Promoted: this cluster accepts writes, and has all of the old primary, which rejects them now.\n".to_owned(),
        })?;
        Ok(Exit::Ok)
    }

    /// What the leader says about the standby, once that meets a condition, or else after a while.
    async fn standby_report(&self, is_new: impl Fn(&Standby) -> bool) -> Result<Option<Standby>, Failure> {
        let mut report = None;
        for _ in 0..REPORT_LOOKS {
            report = self
                .client
                .cluster_with_copies()
                .await?
                .1
                .standby
                .filter(|report| report.state != "primary");
            if report.as_ref().is_some_and(&is_new) {
                break;
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        Ok(report)
    }

    async fn given_up(&self, is_forced: bool, is_fenced: bool) -> Result<Failure, Failure> {
        let report = self
            .standby_report(|report| report.promotion_error.is_some())
            .await?
            .unwrap_or_default();
        let why = report
            .promotion_error
            .as_deref()
            .unwrap_or("its leader has changed");
        let hint = match is_forced {
            true => "run this again".to_owned(),
            false if is_fenced => {
                "see `status` on the other cluster; if that is lost, add --force here".to_owned()
            }
            false => format!(
                "run this again; if the primary is lost, add --force: {}",
                missing(&report)
            ),
        };
        Ok(Failure::new(
            Exit::Other,
            format!("not promoted: {}", Plain(why)),
            hint,
        ))
    }
}

/// What a forced promotion would lose.
fn missing(standby: &Standby) -> String {
    let known = match standby
        .source_revision
        .map_or(0, |source| source - standby.revision)
    {
        ..=0 => String::new(),
        behind => format!("; it is known to have {behind} more"),
    };
    let since = match standby.complete_unix_ms {
        // It has all of an archive even if the primary stopped uploading long ago.
        _ if standby.of.as_deref().is_some_and(is_archive_url) => {
            ". This cluster knows only what has reached the archive: `archive list` shows the time of its last change".to_owned()
        }
        Some(unix_ms) => format!(
            ". This cluster last had all that its source had at {}, {} ago",
            time::local(unix_ms),
            duration(standby.lag_ms)
        ),
        None => String::new(),
    };
    format!(
        "all that it wrote after revision {} will be missing{known}{since}",
        standby.revision
    )
}
