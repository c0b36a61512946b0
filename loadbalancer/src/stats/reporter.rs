//! Reports the balancer's state to the nodes, for `quorate status` and the console.
//!
//! A report is metadata of a `MemberList` call, and nodes keep it only in memory. The balancer thus
//! writes nothing to the store, and needs no quorum. Every node gets every report, so that none is
//! lost with a node that fails or runs an earlier release.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_proto::internals::balancers::{
    REPORT_BYTES_MAX, REPORT_DENIED_HEADER, REPORT_HEADER, REPORT_INTERVAL, REPORTER_NAME, Report,
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;

use crate::pool::Pool;
use crate::stats::{ReportBuilder, Stats};
use crate::upstream::login::{Login, list_members};

/// How long the last report may delay a shutdown.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Sends the reports of one balancer.
pub(crate) struct Reporter {
    stats: Arc<Stats>,
    builder: ReportBuilder,
    nodes: Arc<Pool>,
    login: Arc<Login>,
    /// The connections to the nodes that answered the previous report.
    channels: BTreeMap<SocketAddr, Channel>,
    /// Whether it has been logged that the nodes deny the reports.
    has_warned: bool,
}

impl Reporter {
    pub(crate) fn new(
        stats: Arc<Stats>,
        builder: ReportBuilder,
        nodes: Arc<Pool>,
        login: Arc<Login>,
    ) -> Reporter {
        Reporter {
            stats,
            builder,
            nodes,
            login,
            channels: BTreeMap::new(),
            has_warned: false,
        }
    }

    /// Reports until `draining` is cancelled, and then once more to announce the shutdown.
    pub(crate) async fn run(mut self, draining: CancellationToken) {
        let periodic_reports = async {
            loop {
                sleep(REPORT_INTERVAL).await;
                self.report().await;
            }
        };
        draining.run_until_cancelled(periodic_reports).await;

        if !self.channels.is_empty() {
            let _ = timeout(LAST_REPORT_TIMEOUT, self.report()).await;
        }
    }

    async fn report(&mut self) {
        let report = (self.builder).build(&self.stats.snapshot(), self.stats.uptime());
        // Each call without valid credentials would add a line to the nodes' audit logs.
        if self.login.is_rejected() {
            return;
        }

        let mut metadata = MetadataMap::new();
        metadata.insert_bin(REPORT_HEADER, MetadataValue::from_bytes(&encode(report)));
        self.login.add_token(&mut metadata).await;

        self.update_channels();
        let channels = self.channels.values();
        let calls = channels.map(|channel| list_members(channel, metadata.clone()));
        let responses = join_all(calls).await;
        // A connection to a node that has vanished can stay open for minutes, so it is replaced.
        let mut outcomes = responses.iter().map(Result::is_ok);
        self.channels.retain(|_, _| outcomes.next() == Some(true));

        let mut answers = responses.iter().flatten();
        let is_denied = answers.any(|answer| answer.metadata().contains_key(REPORT_DENIED_HEADER));
        if is_denied && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                "`quorate status` and the console do not show this balancer: grant its --user a \
                 role named {REPORTER_NAME}, which needs no permissions"
            );
        }
    }

    /// Keeps a channel to each node that is known to belong to the served cluster, even if it fails
    /// its health checks.
    fn update_channels(&mut self) {
        let mut previous = std::mem::take(&mut self.channels);
        for node in self.nodes.backends().iter() {
            if node.member_id().is_none() || node.is_excluded() {
                continue;
            }

            let channel = previous.remove(&node.addr);
            if let Some(channel) = channel.or_else(|| node.dial.grpc_channel(REPORT_INTERVAL)) {
                self.channels.insert(node.addr, channel);
            }
        }
    }
}

/// The report as JSON. Escapes can make names six times as long, so instances are omitted until the
/// nodes accept its length.
fn encode(mut report: Report) -> Vec<u8> {
    loop {
        let json = serde_json::to_vec(&report).unwrap_or_default();
        let omitted = report.site.as_mut().and_then(|site| site.instances.pop());
        if json.len() <= REPORT_BYTES_MAX || omitted.is_none() {
            return json;
        }
    }
}
