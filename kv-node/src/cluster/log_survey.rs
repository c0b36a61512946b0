//! Exchanges log summaries with the other members, from which [`crate::consensus::raft::forks`]
//! detects forked histories.
//!
//! When a call is rejected because of a log conflict, both members ask the others for their
//! summaries. A node also stores the address of a caller with a conflicting log, because an initial
//! member that has lost its disk knows none of the members that joined later.
//!
//! Both the request and the response carry all remembered terms if their receiver is too far behind
//! for a short summary. So it does not matter which of the two members can call the other.
//!
//! A cluster ID does not prove membership: wiped machines derive the old IDs from their flags. A
//! node with a conflicting log is therefore ignored as an outsider, unless it is a stored member,
//! or has joined a cluster in which this node has run.
//!
//! A summary lists the terms of a log. A node's `Identity` is what its data directory records about
//! it and its cluster, including the `rival_urls` of non-members with another history.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{
    control::{CallRegistry, ControlClient, ControlError, LocalNode, RequestWithLogSummary},
    peer_calls::{AddressPolicy, distinct_urls},
};
use crate::{
    consensus::{
        peer::network::Network,
        raft::{
            forks::{LogReport, PeerLogs, SurveyResponse},
            term_history::TermHistory,
        },
    },
    data_dir::identity::Identity,
    format::types::LogSummary,
    runtime::blocking::block_in_place,
};

/// The name of the control call that asks a node for a report on its log.
const LOG_REPORT_CALL: &str = "log";
/// A request gets one more `LogSurvey::timeout` per group of this many terms in its summary, which
/// is about 10 kB.
const TERMS_PER_EXTRA_TIMEOUT: usize = 128;
/// Maximum number of stored URLs of nodes with another history. Beyond it, the oldest is forgotten.
const FORKED_PEER_URLS_MAX: usize = 16;

#[derive(Serialize, Deserialize)]
struct LogReportRequest {
    cluster_id: u64,
    /// The peer URL of the caller.
    #[serde(default)]
    url: Option<String>,
}

/// Registers the log report call. `build_report` describes this node if it belongs to the cluster
/// with the given ID.
pub(crate) fn register_calls(
    calls: CallRegistry,
    history: &TermHistory,
    local: &Arc<Mutex<LocalNode>>,
    build_report: impl Fn(u64) -> Option<LogReport> + Send + Sync + 'static,
) -> CallRegistry {
    let local = local.clone();
    calls.with_handler(
        LOG_REPORT_CALL,
        history,
        move |history, call: RequestWithLogSummary<LogReportRequest>| {
            let mut report = build_report(call.request.cluster_id);
            if let Some(report) = &mut report
                && let Some(remote_log) = &call.log
            {
                history.record_peer_summary(remote_log);
                // Respond with all terms if the caller is too far behind for the short summary.
                report.log = history.summary_for(Some(remote_log)).or(report.log.take());
            }

            // Make this node ask the other members too, and remember the caller: it may be the only
            // member that knows both sides of the fork.
            if let Some(report) = &report
                && let Some(remote_log) = &call.log
                && report.conflicts_with(remote_log)
            {
                if let Some(url) = call.request.url {
                    block_in_place(|| remember_forked_peer(&mut local.lock(), url));
                }
                history.report_conflict();
            }

            std::future::ready(Ok(report))
        },
    )
}

/// Stores the URL of a node with another history, so that this node asks it too, also after a
/// restart. An initial member that has lost its disk may have no other way to learn that the
/// cluster has grown.
fn remember_forked_peer(local: &mut LocalNode, url: String) {
    let identity = local.identity();
    let is_member = identity
        .members
        .values()
        .any(|member| member.peer_urls.contains(&url));
    if is_member || identity.rival_urls.contains(&url) {
        return;
    }

    let result = local.update(|identity| {
        if identity.rival_urls.len() >= FORKED_PEER_URLS_MAX {
            identity.rival_urls.remove(0);
        }
        identity.rival_urls.push(url);
    });
    if let Err(error) = result {
        tracing::warn!(%error, "cannot record the address of a node with a forked history");
    }
}

/// Registers the log report call for a node whose Raft has not started yet.
pub(crate) fn register_startup_calls(
    calls: CallRegistry,
    history: &TermHistory,
    local: &Arc<Mutex<LocalNode>>,
) -> CallRegistry {
    let local_history = history.clone();
    let local_node = local.clone();

    register_calls(calls, history, local, move |cluster_id| {
        let identity = block_in_place(|| local_node.lock().identity().clone());
        // A node that has never created a log reports an empty one. `None` would mean that it is
        // still opening its log.
        let empty_log = (!identity.log_created).then(LogSummary::default);
        (identity.cluster_id == Some(cluster_id)).then(|| LogReport {
            member_id: identity.node_id,
            log: local_history.summary().or(empty_log),
            is_outvoted: local_history.is_outvoted() || !identity.outvoted_by.is_empty(),
            ..LogReport::default()
        })
    })
}

/// Asks a single node for the summary of its log, without starting a comparison there.
pub(crate) async fn fetch_summary(
    client: &ControlClient,
    cluster_id: u64,
    url: &str,
    call_timeout: Duration,
) -> Option<LogSummary> {
    fetch_report(client, cluster_id, url, call_timeout)
        .await
        .ok()??
        .log
}

/// Asks a single node for its report. Returns `None` if it does not belong to this cluster.
pub(super) async fn fetch_report(
    client: &ControlClient,
    cluster_id: u64,
    url: &str,
    call_timeout: Duration,
) -> Result<Option<LogReport>, ControlError> {
    let request = LogReportRequest {
        cluster_id,
        url: None,
    };
    client
        .call(url, LOG_REPORT_CALL, &request, call_timeout)
        .await
}

/// Asks the members that this node knows, and the nodes that its flags name: an older copy of a
/// disk does not know the later members.
#[derive(Clone)]
pub(crate) struct LogSurvey {
    pub peers: PeerLogs,
    pub client: ControlClient,
    pub network: Network,
    pub local: Arc<Mutex<LocalNode>>,
    /// The peer URLs from the flags.
    pub configured_urls: Vec<String>,
    /// How long a member has to respond.
    pub timeout: Duration,
}

impl LogSurvey {
    /// Asks all these nodes concurrently, and records each response as it arrives.
    pub(crate) async fn query_all(&self) {
        let (identity, local_member) = block_in_place(|| {
            let local = self.local.lock();
            (local.identity().clone(), local.bootstrap_status().member)
        });

        let others = identity
            .members
            .iter()
            .filter(|(id, _)| **id != identity.node_id);
        let extra_urls = self
            .configured_urls
            .iter()
            .chain(&identity.rival_urls)
            .filter(|url| !local_member.peer_urls.contains(url));
        let policy = AddressPolicy::AddressBook(&self.network);
        let urls = distinct_urls(others, policy, extra_urls.cloned());
        // Forget the reports from URLs that are no longer asked.
        self.peers.retain(&urls);

        let cluster_id = identity.cluster_id.unwrap_or_default();
        let url = local_member.address().cloned();
        let request = LogReportRequest { cluster_id, url };
        let mut pending: FuturesUnordered<_> = urls
            .iter()
            .map(|url| self.query_peer(url, &request, &identity))
            .collect();
        while pending.next().await.is_some() {}
    }

    async fn query_peer(&self, url: &str, request: &LogReportRequest, identity: &Identity) {
        let log = self.peers.summary_for(url);
        // Allow more time for a long summary. A member that is far behind follows no leader until
        // it has received it, so it must arrive even over a slow link.
        let term_count = log.as_ref().map_or(0, |log| log.terms.len());
        let call_timeout = timeout_for_terms(self.timeout, term_count);

        let message = &RequestWithLogSummary { request, log };
        let call =
            self.client
                .call::<Option<LogReport>>(url, LOG_REPORT_CALL, message, call_timeout);
        let outcome = match timeout(call_timeout, call).await {
            Ok(Ok(Some(report))) if report.member_id != identity.node_id => {
                match self.is_outsider(url, &report, identity).await {
                    Ok(false) => SurveyResponse::Report(report),
                    Ok(true) => SurveyResponse::Absent,
                    Err(_) => SurveyResponse::TimedOut,
                }
            }
            // The URL leads to no node, to another cluster, to a node with this node's own ID, or
            // to a release without this call.
            Ok(
                Ok(_) | Err(ControlError::NotExecuted { .. } | ControlError::Unsupported { .. }),
            ) => SurveyResponse::Absent,
            Ok(Err(ControlError::NoResponse { .. })) | Err(_) => SurveyResponse::TimedOut,
        };

        self.peers.record(url, outcome);
    }

    /// Whether an outsider with this cluster's ID runs at an address. It would claim that this node
    /// was removed.
    ///
    /// # Errors
    /// If the node there does not respond.
    pub(crate) async fn has_outsider_at(&self, url: &str) -> Result<bool, ControlError> {
        let identity = block_in_place(|| self.local.lock().identity().clone());
        let cluster_id = identity.cluster_id.unwrap_or_default();
        match fetch_report(&self.client, cluster_id, url, self.timeout).await {
            Ok(Some(report)) => self.is_outsider(url, &report, &identity).await,
            Ok(None) | Err(ControlError::Unsupported { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether the node that has sent `report` has this cluster's ID without being one of its
    /// members. Fails if the node has to be asked for its members, and does not respond.
    async fn is_outsider(
        &self,
        url: &str,
        report: &LogReport,
        identity: &Identity,
    ) -> Result<bool, ControlError> {
        test_only_bug!("stale-flags-surveyed" => return Ok(false));
        if report.member_id != identity.node_id && identity.members.contains_key(&report.member_id)
        {
            return Ok(false);
        }

        // A node whose log continues this node's log is a member that has joined since this node's
        // disk was written.
        let local_log = self.peers.history().full_summary().unwrap_or_default();
        let is_at_least_as_recent = report
            .log
            .as_ref()
            .is_some_and(|log| log.last_term_and_index() >= local_log.last_term_and_index());
        if is_at_least_as_recent && !report.conflicts_with(&local_log) {
            return Ok(false);
        }

        // A removed member is an outsider, and so is another node with this node's ID.
        if identity.former_members.contains(&report.member_id)
            || report.member_id == identity.node_id
        {
            return Ok(true);
        }

        // Otherwise, the other node is a member only if its membership shows that this node has run
        // there, that is, has client URLs. An entry that only comes from flags has none.
        let hello = self.client.hello(url).await?;
        let local_entry = hello.members.get(&identity.node_id);
        Ok(local_entry.is_none_or(|member| member.client_urls.is_empty()))
    }
}

/// The timeout of a call that carries this many terms.
fn timeout_for_terms(base_timeout: Duration, term_count: usize) -> Duration {
    base_timeout * (1 + term_count / TERMS_PER_EXTRA_TIMEOUT) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_grows_with_the_summary_of_terms() {
        let seconds = [0, 127, 128, 4096]
            .map(|term_count| timeout_for_terms(Duration::from_secs(1), term_count).as_secs());
        assert_eq!(seconds, [1, 1, 2, 33]);
    }
}
