//! Polls all members for their state.
//!
//! `Overview` builds the cluster status for operators from the responses. A response's `evidence`
//! is what the member has observed, and its `usage` lists the busiest clients and prefixes.
//! `Requester` says whether the poll is for a watching operator or periodic.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use kv_core::AlarmKind;
use kv_proto::{cluster::Alarm, usage::Usage};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::{
    Overview, STATE_RPC,
    attribution::{Attribution, QuotaReport},
    evidence::LinkReport,
    merge::{PollResults, PolledMember},
    messages::{Requester, StateResponse},
    releases, usage,
};
use crate::{cluster::control::ControlError, format::types::Member};

/// A member that does not respond within this time keeps its previous state in the report.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
/// Timeout for a member that missed the previous poll. It is shorter, so that the member does not
/// delay the report again.
const UNRESPONSIVE_MEMBER_TIMEOUT: Duration = Duration::from_millis(400);
/// Round trips that are added to the timeout of a distant member, for connecting, TLS and the call.
const CALL_ROUND_TRIPS: u32 = 4;
/// Upper limit for the timeout, including those round trips.
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_millis(2500);

/// The last responses of a member, and when the latest one arrived.
struct RecentResponses {
    latest: StateResponse,
    previous: Option<StateResponse>,
    received_at: Instant,
    /// When the first poll after the latest response began, if it got none.
    first_missed_at: Option<Instant>,
}

/// How a member responded. Each variant holds the ID of the member.
enum PollOutcome {
    Responded(u64, Box<StateResponse>),
    /// The member runs a release that does not support this call.
    Unsupported(u64),
    NoResponse(u64),
}

/// State that is kept from one poll to the next.
#[derive(Default)]
pub(super) struct PollState {
    responses: BTreeMap<u64, RecentResponses>,
    /// When each member was first polled, which gives the age of a member without a stored
    /// response. The time is reset whenever a member answers that it does not support the call,
    /// because that member is alive.
    polled_since: BTreeMap<u64, Instant>,
    /// Members that run a release without this call, and responded the last time.
    unsupported: BTreeSet<u64>,
    /// Members that did not respond the last time.
    unresponsive: BTreeSet<u64>,
}

impl PollState {
    /// Makes the next poll use the shorter timeout for a member. `None` has no effect.
    pub(super) fn mark_unresponsive(&mut self, id: Option<u64>) {
        self.unresponsive.extend(id);
    }

    /// Combines the usage that the responding members have counted with the quotas and leases in
    /// `attribution`, which come from the replicated state.
    pub(super) fn usage(&self, attribution: &Attribution) -> Usage {
        let responding = self
            .responses
            .iter()
            .filter(|(id, _)| !self.unresponsive.contains(id));
        let mut combined = usage::combine(responding.map(|(_, recent)| &recent.latest.usage));

        let fullest_quotas = attribution.quotas.iter().take(usage::LIST_LENGTH_MAX);
        combined.quotas = fullest_quotas.map(QuotaReport::to_public).collect();
        combined.leases = attribution.leases.clone();
        combined.lease_holders = attribution.lease_holders.all.clone();
        combined
    }

    /// How long to wait for the response of a member.
    fn response_timeout(&self, id: u64, links: &[LinkReport]) -> Duration {
        let link = links.iter().find(|link| link.to == format!("{id:x}"));
        let round_trip =
            Duration::from_micros(link.and_then(|link| link.round_trip_us).unwrap_or(0));
        let base_timeout = if self.unresponsive.contains(&id) {
            UNRESPONSIVE_MEMBER_TIMEOUT
        } else {
            RESPONSE_TIMEOUT
        };
        RESPONSE_TIMEOUT_MAX.min(base_timeout + round_trip * CALL_ROUND_TRIPS)
    }
}

impl Overview {
    /// Asks every member for its state. If this is cancelled, no response is stored.
    pub(super) async fn poll_members(&self, poll_state: &mut PollState, requester: Requester) {
        self.0.links.request_refresh();

        let members = self.members();
        poll_state
            .responses
            .retain(|id, _| members.contains_key(id));
        poll_state
            .polled_since
            .retain(|id, _| members.contains_key(id));
        for id in members.keys() {
            poll_state
                .polled_since
                .entry(*id)
                .or_insert_with(Instant::now);
        }

        let started_at = Instant::now();
        let links = self.0.links.reports();
        let polls = members.iter().map(|(id, (member, _is_voter))| {
            let timeout = poll_state.response_timeout(*id, &links);
            self.poll_member(*id, member, requester, timeout)
        });
        let outcomes = join_all(polls).await;

        poll_state.unresponsive.clear();
        poll_state.unsupported.clear();
        for outcome in outcomes {
            match outcome {
                PollOutcome::Responded(id, latest) => {
                    let previous = poll_state.responses.remove(&id).map(|recent| recent.latest);
                    let recent = RecentResponses {
                        latest: *latest,
                        previous,
                        received_at: Instant::now(),
                        first_missed_at: None,
                    };
                    poll_state.responses.insert(id, recent);
                }
                PollOutcome::Unsupported(id) => {
                    poll_state.unsupported.insert(id);
                    poll_state.polled_since.remove(&id);
                }
                PollOutcome::NoResponse(id) => {
                    poll_state.unresponsive.insert(id);
                    if let Some(recent) = poll_state.responses.get_mut(&id) {
                        recent.first_missed_at.get_or_insert(started_at);
                    }
                }
            }
        }
    }

    async fn poll_member(
        &self,
        id: u64,
        member: &Member,
        requester: Requester,
        timeout: Duration,
    ) -> PollOutcome {
        if id == self.0.node.identity().member_id {
            return PollOutcome::Responded(id, Box::new(self.local_state(requester)));
        }
        let Some(url) = self.0.network.peer_url(id, member) else {
            return PollOutcome::NoResponse(id);
        };

        let call = self
            .0
            .client
            .call::<StateResponse>(&url, STATE_RPC, &requester, timeout);
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(mut response)) if self.is_from_member(&response, id) => {
                // Releases 0.1.1 and 0.1.2 report their version as 0.1.0.
                releases::correct_version(&mut response);
                PollOutcome::Responded(id, Box::new(response))
            }
            Ok(Err(ControlError::Unsupported { .. })) => PollOutcome::Unsupported(id),
            _ => PollOutcome::NoResponse(id),
        }
    }

    /// Whether the response comes from the member `id`. Another cluster may have reused the
    /// address, or the member may have started again without its data. Releases before 0.1.3 send
    /// no evidence, so only their cluster ID is checked.
    fn is_from_member(&self, response: &StateResponse, id: u64) -> bool {
        let evidence = response.evidence.as_ref();
        response.cluster_id == self.0.node.identity().cluster_id
            && evidence.is_none_or(|evidence| evidence.member_id == format!("{id:x}"))
    }

    /// All members except this node.
    pub(super) fn other_members(&self) -> Vec<(u64, Member)> {
        let local_id = self.0.node.identity().member_id;
        self.members()
            .into_iter()
            .filter(|(id, _)| *id != local_id)
            .map(|(id, (member, _is_voter))| (id, member))
            .collect()
    }

    /// The members, and whether each of them votes.
    pub(super) fn members(&self) -> BTreeMap<u64, (Member, bool)> {
        let metrics = self.0.node.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();

        membership
            .nodes()
            .map(|(id, member)| {
                let is_voter = membership.voter_ids().any(|voter| voter == *id);
                (*id, (member.clone(), is_voter))
            })
            .collect()
    }

    /// The responses, with the leader's report on the health of the members. A leader of an earlier
    /// release is asked for it separately.
    pub(super) async fn poll_results_with_member_health(
        &self,
        poll_state: &PollState,
    ) -> PollResults {
        let mut results = self.poll_results(poll_state);
        if !results.has_leader_report() && self.0.node.leader().is_some() {
            let deadline = Instant::now() + UNRESPONSIVE_MEMBER_TIMEOUT;
            let request = self.0.node.membership().ask_for_report(deadline);
            let report = tokio::time::timeout_at(deadline, request).await;
            results.separately_fetched_report = report.ok().and_then(Result::ok);
        }
        results
    }

    /// The stored responses of the members, with this node's view of the alarms, quotas and leases.
    pub(super) fn poll_results(&self, poll_state: &PollState) -> PollResults {
        let node = &self.0.node;
        let members = self.members().into_iter().map(|(id, (member, is_voter))| {
            let recent = poll_state.responses.get(&id);
            let since = recent
                .map(|recent| &recent.received_at)
                .or(poll_state.polled_since.get(&id));
            PolledMember {
                id,
                name: member.name,
                zone: member.zone,
                client_urls: member.client_urls,
                peer_urls: member.peer_urls,
                is_voter,
                latest: recent.map(|recent| recent.latest.clone()),
                previous: recent.and_then(|recent| recent.previous.clone()),
                age: since.map_or(Duration::ZERO, Instant::elapsed),
                unpolled: recent
                    .and_then(|recent| Some(recent.first_missed_at? - recent.received_at))
                    .unwrap_or_default(),
                runs_older_release: poll_state.unsupported.contains(&id),
            }
        });

        let alarms = node.alarms().into_iter().map(|alarm| Alarm {
            member: format!("{:x}", alarm.member_id),
            kind: match alarm.kind {
                AlarmKind::NoSpace => "NOSPACE",
                AlarmKind::Corrupt => "CORRUPT",
            }
            .to_owned(),
        });

        let attribution = Attribution::collect(node, &mut self.0.quota_tracker.lock());
        PollResults {
            cluster_id: node.identity().cluster_id,
            local_id: node.identity().member_id,
            // This timeline is the list of recent cluster events, not a part of an archive.
            at_unix_ms: node.instruments().timeline().now_ms(),
            members: members.collect(),
            alarms: alarms.collect(),
            separately_fetched_report: None,
            attribution,
        }
    }
}
