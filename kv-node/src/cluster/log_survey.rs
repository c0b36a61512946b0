//! Exchanges log summaries with the other members, from which [`crate::consensus::raft::forks`]
//! detects forked histories.
//!
//! A rejected call makes both members ask the others for their summaries. A node also stores the
//! address of a caller with a conflicting log, because an initial member that has lost its disk
//! knows none of the members that joined later.
//!
//! Both the question and the answer carry all remembered terms if their receiver is too far behind
//! for a short summary. So it does not matter which of the two members can call the other.
//!
//! A cluster ID does not prove membership: wiped machines derive the old IDs from their flags. A
//! node with a conflicting log is therefore ignored as an outsider, unless it is a stored member,
//! or has joined a cluster in which this node has run.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::control::{Calls, ControlClient, ControlError, Local, WithLog};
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

/// The name of the control call.
const CALL: &str = "log";
/// A question gets one more timeout for this many terms, which take about 10 kB.
const TERMS_PER_TIMEOUT: usize = 128;
/// Maximum number of stored URLs of nodes with another history. Beyond it, the oldest is forgotten.
const RIVAL_URLS_MAX: usize = 16;

#[derive(Serialize, Deserialize)]
struct Question {
    cluster_id: u64,
    /// The peer URL of the caller.
    #[serde(default)]
    url: Option<String>,
}

/// Adds the call. `report` describes this node if it belongs to the cluster with the given ID.
pub(crate) fn add_to(
    calls: Calls,
    history: &TermHistory,
    local: &Arc<Mutex<Local>>,
    report: impl Fn(u64) -> Option<LogReport> + Send + Sync + 'static,
) -> Calls {
    let local = local.clone();
    calls.with(CALL, history, move |history, asked: WithLog<Question>| {
        let mut report = report(asked.request.cluster_id);
        if let Some((report, theirs)) = report.as_mut().zip(asked.log.as_ref()) {
            history.record_peer_summary(theirs);
            report.log = history.summary_for(Some(theirs)).or(report.log.take());
        }

        let conflicts = |report: &LogReport| {
            asked
                .log
                .as_ref()
                .is_some_and(|log| report.conflicts_with(log))
        };
        // The caller may be the only member that knows both sides.
        if report.as_ref().is_some_and(conflicts) {
            if let Some(url) = asked.request.url {
                block_in_place(|| remember_rival(&mut local.lock(), url));
            }
            history.report_conflict();
        }
        std::future::ready(Ok(report))
    })
}

/// Stores the URL of a node with another history, so that this node asks it too, also after a
/// restart. A founder that has lost its disk may have no other way to learn that the cluster has
/// grown.
fn remember_rival(local: &mut Local, url: String) {
    let identity = local.identity();
    let is_member = identity
        .members
        .values()
        .any(|member| member.peer_urls.contains(&url));
    if is_member || identity.rival_urls.contains(&url) {
        return;
    }
    let stored = local.update(|identity| {
        if identity.rival_urls.len() >= RIVAL_URLS_MAX {
            identity.rival_urls.remove(0);
        }
        identity.rival_urls.push(url);
    });
    if let Err(error) = stored {
        tracing::warn!(%error, "cannot record the address of a node with a forked history");
    }
}

/// Adds the call for a node whose Raft has not started yet.
pub(crate) fn add_while_starting(
    calls: Calls,
    history: &TermHistory,
    local: &Arc<Mutex<Local>>,
) -> Calls {
    let own = history.clone();
    let stored = local.clone();
    add_to(calls, history, local, move |cluster_id| {
        let identity = block_in_place(|| stored.lock().identity().clone());
        let empty = (!identity.log_created).then(LogSummary::default);
        (identity.cluster_id == Some(cluster_id)).then(|| LogReport {
            member_id: identity.node_id,
            log: own.summary().or(empty),
            is_outvoted: own.is_outvoted() || !identity.outvoted_by.is_empty(),
            ..LogReport::default()
        })
    })
}

/// Asks a single node for the summary of its log, without starting a comparison there.
pub(crate) async fn fetch_summary(
    client: &ControlClient,
    cluster_id: u64,
    url: &str,
    limit: Duration,
) -> Option<LogSummary> {
    fetch_report(client, cluster_id, url, limit)
        .await
        .ok()??
        .log
}

pub(super) async fn fetch_report(
    client: &ControlClient,
    cluster_id: u64,
    url: &str,
    limit: Duration,
) -> Result<Option<LogReport>, ControlError> {
    client
        .call(
            url,
            CALL,
            &Question {
                cluster_id,
                url: None,
            },
            limit,
        )
        .await
}

/// Asks the members that this node knows, and the nodes that its flags name: an older copy of a
/// disk does not know the later members.
#[derive(Clone)]
pub(crate) struct LogSurvey {
    pub peers: PeerLogs,
    pub client: ControlClient,
    pub network: Network,
    pub local: Arc<Mutex<Local>>,
    /// The peer URLs from the flags.
    pub listed: Vec<String>,
    /// How long a member has to respond.
    pub timeout: Duration,
}

impl LogSurvey {
    /// Asks all at once, and records each answer as it arrives.
    pub(crate) async fn round(&self) {
        let (identity, own) = block_in_place(|| {
            let local = self.local.lock();
            (local.identity().clone(), local.seen().member)
        });
        let others = identity
            .members
            .iter()
            .filter(|(id, _)| **id != identity.node_id);
        let known = others.filter_map(|(id, member)| self.network.peer_url(*id, member));
        let listed = self
            .listed
            .iter()
            .chain(&identity.rival_urls)
            .filter(|url| !own.peer_urls.contains(url));
        let urls: BTreeSet<String> = known.chain(listed.cloned()).collect();
        self.peers.retain(&urls);
        let cluster_id = identity.cluster_id.unwrap_or_default();
        let url = own.address().cloned();
        let question = Question { cluster_id, url };
        let mut asked: FuturesUnordered<_> = urls
            .iter()
            .map(|url| self.ask(url, &question, &identity))
            .collect();
        while asked.next().await.is_some() {}
    }

    async fn ask(&self, url: &str, request: &Question, own: &Identity) {
        let log = self.peers.summary_for(url);
        // A member that is far behind follows no leader until it has these terms, so they must also
        // pass a slow link.
        let terms = log.as_ref().map_or(0, |log| log.terms.len());
        let limit = self.timeout * (1 + terms / TERMS_PER_TIMEOUT) as u32;

        let question = &WithLog { request, log };
        let call = self
            .client
            .call::<Option<LogReport>>(url, CALL, question, limit);
        let answer = match timeout(limit, call).await {
            Ok(Ok(Some(report))) if report.member_id != own.node_id => {
                match self.is_outsider(url, &report, own).await {
                    Ok(false) => SurveyResponse::Report(report),
                    Ok(true) => SurveyResponse::Absent,
                    Err(_) => SurveyResponse::TimedOut,
                }
            }
            Ok(Ok(_) | Err(ControlError::Unreached { .. } | ControlError::Unsupported { .. })) => {
                SurveyResponse::Absent
            }
            Ok(Err(ControlError::Unanswered { .. })) | Err(_) => SurveyResponse::TimedOut,
        };
        self.peers.record(url, answer);
    }

    /// Whether an outsider with this cluster's ID runs at an address. It would claim that this node
    /// was removed.
    ///
    /// # Errors
    /// If the node there does not respond.
    pub(crate) async fn finds_outsider(&self, url: &str) -> Result<bool, ControlError> {
        let own = block_in_place(|| self.local.lock().identity().clone());
        let cluster_id = own.cluster_id.unwrap_or_default();
        match fetch_report(&self.client, cluster_id, url, self.timeout).await {
            Ok(Some(report)) => self.is_outsider(url, &report, &own).await,
            Ok(None) | Err(ControlError::Unsupported { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn is_outsider(
        &self,
        url: &str,
        report: &LogReport,
        own: &Identity,
    ) -> Result<bool, ControlError> {
        planted!("stale-flags-surveyed" => return Ok(false));
        if report.member_id != own.node_id && own.members.contains_key(&report.member_id) {
            return Ok(false);
        }

        // A member that has joined since this node's disk was written continues its log.
        let own_log = self.peers.history().full_summary().unwrap_or_default();
        let is_ahead = report
            .log
            .as_ref()
            .is_some_and(|log| log.last_term_and_index() >= own_log.last_term_and_index());
        if is_ahead && !report.conflicts_with(&own_log) {
            return Ok(false);
        }

        if own.former_members.contains(&report.member_id) || report.member_id == own.node_id {
            return Ok(true);
        }

        // A list from flags can name this node too, but only a member that has run has client URLs.
        let hello = self.client.hello(url).await?;
        let listed = hello.members.get(&own.node_id);
        Ok(listed.is_none_or(|member| member.client_urls.is_empty()))
    }
}
