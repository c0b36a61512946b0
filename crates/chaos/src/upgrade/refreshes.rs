//! Keeps two keys with a TTL alive during an upgrade, one with `?ttl=` and one with `put --ttl`.
//!
//! The log entries for such writes depend on the releases that the members run. A refresh may fail
//! while a node restarts, but must never be rejected.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use kv_client::Client;
use kv_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use reqwest::StatusCode;
use tokio::process::Command;

use crate::cluster::{Cluster, current_binary, retry};

/// Longer than any pause of the writes, so that a key can only disappear through a fault.
const TTL: &str = "2m";
const PAUSE: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The exit codes for no quorum, a timeout and an unknown outcome.
const OUTAGE_EXIT_CODES: [i32; 3] = [5, 6, 7];

#[derive(Clone, Copy)]
enum Route {
    Rest,
    CommandLine,
}

impl Route {
    /// The key is outside the workload's prefix, because its writes are not in the history.
    fn key(self) -> &'static str {
        match self {
            Route::Rest => "refreshed/rest",
            Route::CommandLine => "refreshed/command",
        }
    }
}

pub(super) struct Refresher {
    urls: Vec<String>,
    client: Client,
    http: reqwest::Client,
}

impl Refresher {
    pub(super) fn new(cluster: &Cluster) -> anyhow::Result<Refresher> {
        let http = reqwest::Client::builder().no_proxy();
        let nodes = cluster.nodes().iter();
        Ok(Refresher {
            urls: nodes.map(|node| node.client_url.clone()).collect(),
            client: cluster.client()?,
            http: http.timeout(REQUEST_TIMEOUT).build()?,
        })
    }

    /// Refreshes both keys until `is_done`, then checks and deletes them. Returns the number of
    /// acknowledged refreshes.
    pub(super) async fn run(&self, is_done: &Cell<bool>) -> anyhow::Result<usize> {
        let (rest, command_line) = tokio::join!(
            self.refresh_and_check(Route::Rest, is_done),
            self.refresh_and_check(Route::CommandLine, is_done),
        );
        Ok(rest? + command_line?)
    }

    async fn refresh_and_check(&self, route: Route, is_done: &Cell<bool>) -> anyhow::Result<usize> {
        let mut acknowledged = 0;
        for url in self.urls.iter().cycle().take_while(|_| !is_done.get()) {
            let result = match route {
                Route::Rest => self.refresh_over_rest(url).await,
                Route::CommandLine => refresh_with_command(url).await,
            };
            let context = || format!("a refresh of {} through {url}", route.key());
            acknowledged += usize::from(result.with_context(context)?);
            tokio::time::sleep(PAUSE).await;
        }

        self.check_and_delete(route.key(), acknowledged).await?;
        Ok(acknowledged)
    }

    /// Returns false if the node or the quorum was unavailable.
    async fn refresh_over_rest(&self, url: &str) -> anyhow::Result<bool> {
        let url = format!("{url}/v1/kv/{}?ttl={TTL}", Route::Rest.key());
        let Ok(response) = self.http.put(url).body("alive").send().await else {
            return Ok(false);
        };

        match response.status() {
            status if status.is_success() => Ok(true),
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => Ok(false),
            status => bail!("{status}: {}", response.text().await.unwrap_or_default()),
        }
    }

    /// A key that has disappeared in between has begun again with version 1.
    async fn check_and_delete(&self, key: &'static str, acknowledged: usize) -> anyhow::Result<()> {
        let range = RangeRequest {
            key: key.into(),
            ..RangeRequest::default()
        };
        let response = retry(|| async { Ok(self.client.range(range.clone()).await?) }).await?;
        let kv = response.kvs.first();
        let kv = kv.with_context(|| format!("{key} is missing"))?;
        ensure!(kv.lease != 0, "{key} has no lease");
        ensure!(
            kv.version >= i64::try_from(acknowledged)?,
            "{key} has version {} after {acknowledged} refreshes",
            kv.version
        );

        // Its expiry would create a revision during the final comparisons.
        let deletion = DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        };
        retry(|| async { Ok(self.client.delete_range(deletion.clone()).await?) }).await?;
        Ok(())
    }
}

/// Returns false if the node or the quorum was unavailable.
async fn refresh_with_command(url: &str) -> anyhow::Result<bool> {
    let mut command = Command::new(current_binary()?);
    command.args(["put", Route::CommandLine.key(), "alive", "--ttl", TTL]);
    // In a process group of its own, the command does not get Ctrl-C from the terminal.
    command.args(["--endpoints", url]).process_group(0);
    let output = command.output().await?;

    match output.status.code() {
        Some(0) => Ok(true),
        Some(code) if OUTAGE_EXIT_CODES.contains(&code) => Ok(false),
        _ => bail!("{}", String::from_utf8_lossy(&output.stderr).trim()),
    }
}
