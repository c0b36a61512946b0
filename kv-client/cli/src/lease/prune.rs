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

/// The preview names this many clients.
const CLIENTS_SHOWN: usize = 10;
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

/// Like `parse_duration`, but also accepts zero.
impl LeasePruneArgs {
    /// The conditions that the preview and the revocation share.
    fn selection(&self) -> PruneRequest {
        PruneRequest {
            idle_ms: self.idle_for.unwrap_or(DEFAULT_IDLE_TIME).as_millis() as u64,
            // Unless the operator has named a client or a time, the leases of healthy clients
            // must not be selected between two renewals.
            idle_for_half_ttl: self.idle_for.is_none() && self.granted_by.is_none(),
            with_keys: self.with_keys,
            ..PruneRequest::default()
        }
    }
}

fn parse_idle_time(text: &str) -> Result<Duration, String> {
    match kv_process::duration::parse(text) {
        Some(time) if time.is_zero() => Ok(time),
        _ => parse_duration(text),
    }
}

/// The leases that one request has selected.
struct Page {
    ids: Vec<i64>,
    /// The store's revision at the preview. A lease with a newer key is spared.
    revision: i64,
    received_at: Instant,
}

/// The sum of all [`PruneReport`]s of a preview.
#[derive(Default)]
struct Preview {
    pages: Vec<Page>,
    leases: u64,
    keys: u64,
    granted_by: BTreeMap<String, u64>,
    /// The leases that were spared because they were granted or renewed recently.
    recent: u64,
    /// The leases that were spared because the member does not know who granted them.
    unattributed: u64,
}

impl Preview {
    async fn fetch(client: &Client, args: &LeasePruneArgs) -> Result<Preview, Error> {
        let mut request = PruneRequest {
            granted_by: args.granted_by.clone(),
            ..args.selection()
        };

        let mut preview = Preview::default();
        let mut progress = Progress(Instant::now());
        loop {
            let report = prune_leases(client, &request).await?;
            request.from = report.next;
            preview.add(report);
            if request.from.is_none() {
                return Ok(preview);
            }
            progress.report(&format!("found {} leases so far", preview.leases));
        }
    }

    fn add(&mut self, report: PruneReport) {
        self.leases += report.ids.len() as u64;
        self.keys += report.keys;
        self.recent += report.recent;
        self.unattributed += report.unattributed;
        for (client, count) in report.granted_by {
            *self.granted_by.entry(client).or_default() += count;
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
        let mut progress = Progress(Instant::now());
        for page in &self.pages {
            let selection = args.selection();
            let preview_age_ms = page.received_at.elapsed().as_millis() as u64;
            let request = PruneRequest {
                // A lease that was renewed or granted again since its preview is in use.
                idle_ms: selection.idle_ms.max(preview_age_ms),
                revoke: Some(page.ids.clone()),
                previewed: page.revision,
                ..selection
            };

            let report = prune_leases(client, &request).await;
            revoked += report
                .map_err(|error| failure_after(revoked, error))?
                .ids
                .len() as u64;
            progress.report(&format!("revoked {revoked} of {} leases", self.leases));
        }
        Ok(revoked)
    }

    fn to_text(&self) -> String {
        let mut text = format!(
            "found {} unused leases with {} keys\n",
            self.leases, self.keys
        );

        let mut clients: Vec<_> = self.granted_by.iter().collect();
        clients.sort_by_key(|(_, count)| Reverse(**count));
        for (client, count) in clients.iter().take(CLIENTS_SHOWN) {
            text += &format!("  {count} granted by {}\n", Plain(client));
        }
        if clients.len() > CLIENTS_SHOWN {
            text += &format!(
                "  the rest by {} other clients\n",
                clients.len() - CLIENTS_SHOWN
            );
        }

        if self.recent > 0 {
            text += &format!(
                "keeping {} that were granted or renewed recently; --idle-for 0 includes them\n",
                self.recent
            );
        }
        if self.unattributed > 0 {
            text += &format!(
                "keeping {} of unknown clients; omit --granted-by to include them\n",
                self.unattributed
            );
        }
        text
    }

    fn to_json(&self, revoked: u64) -> Json {
        let clients = self.granted_by.iter().map(|(client, &count)| {
            json::object([("client", client.as_str().into()), ("leases", count.into())])
        });
        json::object([
            ("leases", self.leases.into()),
            ("keys", self.keys.into()),
            ("granted_by", clients.collect()),
            ("recent", self.recent.into()),
            ("unattributed", self.unattributed.into()),
            ("revoked", revoked.into()),
        ])
    }
}

/// When progress was last printed.
struct Progress(Instant);

impl Progress {
    fn report(&mut self, line: &str) {
        if self.0.elapsed() >= PROGRESS_INTERVAL {
            errln!("{line}");
            self.0 = Instant::now();
        }
    }
}

/// The usual hints say that nothing was changed, which is only true of the last request.
fn failure_after(revoked: u64, error: Error) -> Failure {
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
        if args.dry_run || preview.leases == 0 {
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
        if revoked < preview.leases {
            errln!(
                "note: {} leases have ended, or were used or renewed, since the preview; a new leader renews all leases",
                preview.leases - revoked
            );
        }
        self.show(OutputFormats::new(
            || preview.to_json(revoked),
            || format!("revoked {revoked} leases\n"),
        ))
    }
}
