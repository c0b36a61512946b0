//! `lease prune`: previews unused leases page by page, and then revokes exactly those.

mod summary;

use std::time::Duration;

use clap::{Args, FromArgMatches};
use kv_client::{Client, Error, internals::prune_leases};
use kv_process::{errln, shell::shell_quote};
use kv_proto::internals::lease_prune::{PruneReport, PruneRequest};
use tokio::time::Instant;

use self::summary::Summary;
use crate::{
    commands::{CommandResult, Session},
    confirm::confirm,
    exit::Failure,
    formats::OutputFormats,
    values::{parse_duration, parse_ttl},
};

/// Without `--idle-for`, a lease must be idle for this long, however short its TTL is.
const DEFAULT_IDLE_TIME: Duration = Duration::from_secs(30);
/// Pause between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The flags of `lease prune`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LeasePruneArgs {
    /// Only leases that this user or address has granted
    #[arg(long, value_name = "USER_OR_ADDRESS")]
    granted_by: Option<String>,
    /// Only leases that were granted with this TTL, such as 1h
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    ttl: Option<i64>,
    /// Also revoke leases that have keys, and delete those keys
    #[arg(long)]
    with_keys: bool,
    /// Keep only leases that were granted or renewed within this time; 0 to 24h. This can revoke
    /// leases that are in use. By default two thirds of each lease's TTL, and at least 30s
    #[arg(long, value_name = "TIME", value_parser = parse_idle_time)]
    idle_for: Option<Duration>,
    /// Only show what would be revoked
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

impl LeasePruneArgs {
    /// A request with the conditions that the preview and the revocation share.
    fn base_request(&self) -> PruneRequest {
        PruneRequest {
            idle_ms: self.idle_for.unwrap_or(DEFAULT_IDLE_TIME).as_millis() as u64,
            // This also applies with --granted-by, because healthy programs can share a user or an
            // address with the one that leaks.
            idle_for_half_ttl: self.idle_for.is_none(),
            with_keys: self.with_keys,
            ..PruneRequest::default()
        }
    }

    /// The command that previews all leases with this TTL, even those that may be in use.
    fn wider_preview(&self, ttl: &str) -> String {
        let mut words = "lease prune".to_owned();
        if let Some(client) = &self.granted_by {
            words += &format!(" --granted-by={}", shell_quote(client));
        }
        if self.with_keys {
            words += " --with-keys";
        }
        format!("{words} --ttl {ttl} --idle-for 0 --dry-run")
    }
}

/// Like `parse_duration`, but also accepts zero.
fn parse_idle_time(text: &str) -> Result<Duration, String> {
    match kv_process::duration::parse(text) {
        Some(time) if time.is_zero() => Ok(time),
        _ => parse_duration(text),
    }
}

/// The leases that one request has selected.
struct Page {
    ids: Vec<i64>,
    /// The store's revision at the preview. A lease is kept if one of its keys is newer.
    revision: i64,
    received_at: Instant,
}

/// The leases that would be revoked.
#[derive(Default)]
struct Preview {
    pages: Vec<Page>,
    summary: Summary,
}

impl Preview {
    async fn fetch(client: &Client, args: &LeasePruneArgs) -> Result<Preview, Error> {
        let mut request = PruneRequest {
            granted_by: args.granted_by.clone(),
            ttl_s: args.ttl,
            ..args.base_request()
        };

        let mut preview = Preview::default();
        let mut progress = ProgressPrinter::new();
        loop {
            let report = prune_leases(client, &request).await?;
            request.from = report.next;
            preview.add(report);
            if request.from.is_none() {
                return Ok(preview);
            }
            let count = preview.summary.lease_count;
            progress.print_if_due(&format!("found {count} leases so far"));
        }
    }

    fn add(&mut self, report: PruneReport) {
        self.summary.add(&report);
        if !report.ids.is_empty() {
            self.pages.push(Page {
                ids: report.ids,
                revision: report.revision,
                received_at: Instant::now(),
            });
        }
    }

    /// Returns the number of revoked leases.
    async fn revoke(&self, client: &Client, args: &LeasePruneArgs) -> Result<u64, Failure> {
        let mut revoked = 0;
        let mut progress = ProgressPrinter::new();
        for page in &self.pages {
            let base_request = args.base_request();
            let preview_age_ms = page.received_at.elapsed().as_millis() as u64;
            let request = PruneRequest {
                // A lease that was renewed or granted again since its preview is in use.
                idle_ms: base_request.idle_ms.max(preview_age_ms),
                revoke: Some(page.ids.clone()),
                previewed: page.revision,
                ..base_request
            };

            let report = prune_leases(client, &request).await;
            revoked += report
                .map_err(|error| revocation_failure(revoked, error))?
                .ids
                .len() as u64;
            let total = self.summary.lease_count;
            progress.print_if_due(&format!("revoked {revoked} of {total} leases"));
        }
        Ok(revoked)
    }
}

/// Prints at most one line per [`PROGRESS_INTERVAL`].
struct ProgressPrinter {
    last_printed_at: Instant,
}

impl ProgressPrinter {
    fn new() -> ProgressPrinter {
        ProgressPrinter {
            last_printed_at: Instant::now(),
        }
    }

    fn print_if_due(&mut self, line: &str) {
        if self.last_printed_at.elapsed() >= PROGRESS_INTERVAL {
            errln!("{line}");
            self.last_printed_at = Instant::now();
        }
    }
}

/// The failure for an error that occurs after `revoked` leases have been revoked. It replaces the
/// usual hint that nothing was changed, which is only true of the last request.
fn revocation_failure(revoked: u64, error: Error) -> Failure {
    let failure = Failure::from(error);
    if revoked == 0 {
        return failure;
    }
    failure.after_progress(&format!("at least {revoked} leases were revoked"))
}

/// Runs `lease prune --yes` with further flags, and returns the number of revoked leases instead of
/// printing a report. It lets the simulation run the command in its own process.
///
/// # Errors
/// If the flags are invalid, or a request fails.
pub async fn run_lease_prune(
    client: &Client,
    flags: &[&str],
) -> Result<u64, Box<dyn std::error::Error + Send + Sync>> {
    let command = clap::Command::new("prune").no_binary_name(true);
    let matches = LeasePruneArgs::augment_args(command).try_get_matches_from(flags)?;
    let args = LeasePruneArgs::from_arg_matches(&matches)?;

    let preview = Box::pin(Preview::fetch(client, &args)).await?;
    if args.dry_run {
        return Ok(0);
    }
    let revoked = Box::pin(preview.revoke(client, &args)).await;
    revoked.map_err(|failure| failure.message.into())
}

impl Session {
    pub(crate) async fn lease_prune(&self, args: &LeasePruneArgs) -> CommandResult {
        let preview = Box::pin(Preview::fetch(&self.client, args)).await?;
        let summary = &preview.summary;
        let text = summary.to_text(|ttl| self.hint_builder().command(&args.wider_preview(ttl)));
        if args.dry_run || summary.lease_count == 0 {
            let revoked = 0;
            return self.show(OutputFormats::new(
                || summary.to_json(revoked),
                || text.clone(),
            ));
        }

        errln!("{}", text.trim_end());
        if !args.yes {
            confirm(
                "Revoke? [y/N] ",
                "nothing was changed; pass --yes, or --dry-run",
            )?;
        }

        let revoked = Box::pin(preview.revoke(&self.client, args)).await?;
        if revoked < summary.lease_count {
            errln!(
                "note: {} leases have ended, or were used or renewed, since the preview; a new leader renews all leases",
                summary.lease_count - revoked
            );
        }
        self.show(OutputFormats::new(
            || summary.to_json(revoked),
            || format!("revoked {revoked} leases\n"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: LeasePruneArgs,
    }

    #[test]
    fn only_an_explicit_idle_time_selects_leases_that_are_not_overdue() {
        for (line, must_be_overdue) in [
            ("prune", true),
            ("prune --granted-by jobs --with-keys --ttl 1h --yes", true),
            ("prune --idle-for 30s", false),
        ] {
            let request = Command::parse_from(line.split(' ')).args.base_request();
            assert_eq!(request.idle_for_half_ttl, must_be_overdue, "{line}");
        }
    }
}
