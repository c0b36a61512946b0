//! `lease prune`: previews unused leases page by page, and then revokes exactly those.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use kv_client::{Client, Error, internals::prune_leases};
use kv_process::{errln, plain::Plain};
use kv_proto::internals::lease_prune::{PruneReport, PruneRequest};
use tokio::time::Instant;

use crate::{
    commands::{CommandResult, Session},
    confirm::confirm,
    exit::Failure,
    formats::OutputFormats,
    json::{self, Json},
    values::parse_duration,
};

/// The preview names at most this many clients.
const CLIENTS_SHOWN_MAX: usize = 10;
/// The default of `--idle-for`.
const DEFAULT_IDLE_TIME: Duration = Duration::from_secs(30);
/// Pause between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The flags of `lease prune`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LeasePruneArgs {
    /// Only leases that this user or address has granted
    #[arg(long, value_name = "USER_OR_ADDRESS")]
    granted_by: Option<String>,
    /// Also revoke leases that have keys, and delete those keys
    #[arg(long)]
    with_keys: bool,
    /// Keep leases that were granted or renewed within this time; 0 to 24h. By default 30s, and
    /// without --granted-by at least half of their TTL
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
            // Healthy clients renew a lease before half of its TTL has passed. Their leases are
            // therefore excluded, unless the operator has named a client or an idle time.
            idle_for_half_ttl: self.idle_for.is_none() && self.granted_by.is_none(),
            with_keys: self.with_keys,
            ..PruneRequest::default()
        }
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

/// The sum of all [`PruneReport`]s of a preview.
#[derive(Default)]
struct Preview {
    pages: Vec<Page>,
    lease_count: u64,
    key_count: u64,
    leases_by_client: BTreeMap<String, u64>,
    /// The number of leases that are kept because they were granted or renewed recently.
    recently_used_count: u64,
    /// The number of leases that are kept because the member does not know who granted them.
    unattributed_count: u64,
}

impl Preview {
    async fn fetch(client: &Client, args: &LeasePruneArgs) -> Result<Preview, Error> {
        let mut request = PruneRequest {
            granted_by: args.granted_by.clone(),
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
            progress.print_if_due(&format!("found {} leases so far", preview.lease_count));
        }
    }

    fn add(&mut self, report: PruneReport) {
        self.lease_count += report.ids.len() as u64;
        self.key_count += report.keys;
        self.recently_used_count += report.recent;
        self.unattributed_count += report.unattributed;
        for (client, count) in report.granted_by {
            *self.leases_by_client.entry(client).or_default() += count;
        }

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
            progress.print_if_due(&format!("revoked {revoked} of {} leases", self.lease_count));
        }
        Ok(revoked)
    }

    fn to_text(&self) -> String {
        let mut text = format!(
            "found {} unused leases with {} keys\n",
            self.lease_count, self.key_count
        );

        let mut clients: Vec<_> = self.leases_by_client.iter().collect();
        clients.sort_by_key(|(_, count)| Reverse(**count));
        for (client, count) in clients.iter().take(CLIENTS_SHOWN_MAX) {
            text += &format!("  {count} granted by {}\n", Plain(client));
        }
        if clients.len() > CLIENTS_SHOWN_MAX {
            text += &format!(
                "  the rest by {} other clients\n",
                clients.len() - CLIENTS_SHOWN_MAX
            );
        }

        if self.recently_used_count > 0 {
            text += &format!(
                "keeping {} that were granted or renewed recently; --idle-for 0 includes them\n",
                self.recently_used_count
            );
        }
        if self.unattributed_count > 0 {
            text += &format!(
                "keeping {} of unknown clients; omit --granted-by to include them\n",
                self.unattributed_count
            );
        }
        text
    }

    fn to_json(&self, revoked: u64) -> Json {
        let clients = self.leases_by_client.iter().map(|(client, &count)| {
            json::object([("client", client.as_str().into()), ("leases", count.into())])
        });
        json::object([
            ("leases", self.lease_count.into()),
            ("keys", self.key_count.into()),
            ("granted_by", clients.collect()),
            ("recent", self.recently_used_count.into()),
            ("unattributed", self.unattributed_count.into()),
            ("revoked", revoked.into()),
        ])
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
    let mut failure = Failure::from(error);
    if revoked > 0 {
        failure.hint =
            format!("at least {revoked} leases were revoked; run the command again for the rest");
    }
    failure
}

impl Session {
    pub(crate) async fn lease_prune(&self, args: &LeasePruneArgs) -> CommandResult {
        let preview = Box::pin(Preview::fetch(&self.client, args)).await?;
        if args.dry_run || preview.lease_count == 0 {
            let revoked = 0;
            return self.show(OutputFormats::new(
                || preview.to_json(revoked),
                || preview.to_text(),
            ));
        }

        errln!("{}", preview.to_text().trim_end());
        if !args.yes {
            confirm(
                "Revoke? [y/N] ",
                "nothing was changed; pass --yes, or --dry-run",
            )?;
        }

        let revoked = Box::pin(preview.revoke(&self.client, args)).await?;
        if revoked < preview.lease_count {
            errln!(
                "note: {} leases have ended, or were used or renewed, since the preview; a new leader renews all leases",
                preview.lease_count - revoked
            );
        }
        self.show(OutputFormats::new(
            || preview.to_json(revoked),
            || format!("revoked {revoked} leases\n"),
        ))
    }
}
