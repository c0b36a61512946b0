//! Polls all members for their state.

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
    Overview, STATE,
    merge::{Gathered, Known},
    messages::{Asker, StateResponse},
    releases, usage,
};
use crate::{cluster::control::ControlError, format::types::Member};

/// A member that does not respond within this time keeps its previous state in the report.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
/// Timeout for a member that missed the previous poll. It is shorter, so that the member does not
/// delay the report again.
const SILENT_MEMBER_TIMEOUT: Duration = Duration::from_millis(400);
/// Round trips that are added to the timeout of a distant member, for connecting, TLS and the call.
const ROUND_TRIPS: u32 = 4;
/// Upper limit for the timeout, including those round trips.
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_millis(2500);

/// The last responses of a member, and when the latest one arrived.
struct Heard {
    latest: StateResponse,
    before: Option<StateResponse>,
    at: Instant,
}

/// How a member responded.
enum Asked {
    Answered(u64, Box<StateResponse>),
    /// The member runs a release that does not support this call.
    IsOlder(u64),
    Silent(u64),
}

/// State that is kept from one poll to the next.
#[derive(Default)]
pub(super) struct Memory {
    heard: BTreeMap<u64, Heard>,
    /// When each member was first polled. For a member with an older release, the first poll after
    /// its last response.
    asked_since: BTreeMap<u64, Instant>,
    /// Members that run a release without this call, and responded the last time.
    older: BTreeSet<u64>,
    /// Members that did not respond the last time.
    silent: BTreeSet<u64>,
}

impl Memory {
    /// Lets the next round wait less for this member.
    pub(super) fn mark_silent(&mut self, id: Option<u64>) {
        self.silent.extend(id);
    }

    pub(super) fn usage(&self) -> Usage {
        let responding = self
            .heard
            .iter()
            .filter(|(id, _)| !self.silent.contains(id));
        usage::combined(responding.map(|(_, heard)| &heard.latest.usage))
    }
}

impl Overview {
    /// Asks every member for its state. If this is cancelled, no response is stored.
    pub(super) async fn ask_all(&self, memory: &mut Memory, asker: Asker) {
        self.0.links.hurry();
        let members = self.members();
        memory.heard.retain(|id, _| members.contains_key(id));
        memory.asked_since.retain(|id, _| members.contains_key(id));
        for id in members.keys() {
            memory.asked_since.entry(*id).or_insert_with(Instant::now);
        }
        let links = self.0.links.evidence();
        let within = |id: &u64| {
            let link = links.iter().find(|link| link.to == format!("{id:x}"));
            let round_trip =
                Duration::from_micros(link.and_then(|link| link.round_trip_us).unwrap_or(0));
            let near = if memory.silent.contains(id) {
                SILENT_MEMBER_TIMEOUT
            } else {
                RESPONSE_TIMEOUT
            };
            RESPONSE_TIMEOUT_MAX.min(near + round_trip * ROUND_TRIPS)
        };
        let asked = members
            .iter()
            .map(|(id, (member, _))| self.ask(*id, member, asker, within(id)));
        let responses = join_all(asked).await;
        memory.silent.clear();
        memory.older.clear();
        for asked in responses {
            match asked {
                Asked::Answered(id, latest) => {
                    let before = memory.heard.remove(&id).map(|heard| heard.latest);
                    let heard = Heard {
                        latest: *latest,
                        before,
                        at: Instant::now(),
                    };
                    memory.heard.insert(id, heard);
                }
                Asked::IsOlder(id) => {
                    memory.older.insert(id);
                    memory.asked_since.remove(&id);
                }
                Asked::Silent(id) => drop(memory.silent.insert(id)),
            }
        }
    }

    async fn ask(&self, id: u64, member: &Member, asker: Asker, within: Duration) -> Asked {
        if id == self.0.node.identity().member_id {
            return Asked::Answered(id, Box::new(self.own(asker)));
        }
        let Some(url) = self.0.network.peer_url(id, member) else {
            return Asked::Silent(id);
        };
        let call = self
            .0
            .client
            .call::<StateResponse>(&url, STATE, &asker, within);
        // Another cluster may have reused the address, or the member may have started again without
        // its data.
        let is_from_it = |answer: &StateResponse| {
            let mut evidence = answer.evidence.iter();
            answer.cluster_id == self.0.node.identity().cluster_id
                && evidence.all(|it| it.member_id == format!("{id:x}"))
        };
        match tokio::time::timeout(within, call).await {
            Ok(Ok(mut answer)) if is_from_it(&answer) => {
                releases::correct_version(&mut answer);
                Asked::Answered(id, Box::new(answer))
            }
            Ok(Err(ControlError::Unsupported { .. })) => Asked::IsOlder(id),
            _ => Asked::Silent(id),
        }
    }

    /// The members, and whether each of them votes.
    pub(super) fn members(&self) -> BTreeMap<u64, (Member, bool)> {
        let metrics = self.0.node.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let votes = |id: &u64| membership.voter_ids().any(|voter| voter == *id);
        membership
            .nodes()
            .map(|(id, member)| (*id, (member.clone(), votes(id))))
            .collect()
    }

    /// The responses, with the leader's report also if that runs an earlier release.
    pub(super) async fn gather(&self, memory: &Memory) -> Gathered {
        let mut gathered = self.gathered(memory);
        if !gathered.has_report() && self.0.node.leader().is_some() {
            let deadline = Instant::now() + SILENT_MEMBER_TIMEOUT;
            let asked = self.0.node.membership().ask_for_report(deadline);
            let report = tokio::time::timeout_at(deadline, asked).await;
            gathered.report = report.ok().and_then(Result::ok);
        }
        gathered
    }

    pub(super) fn gathered(&self, memory: &Memory) -> Gathered {
        let node = &self.0.node;
        let members = self.members().into_iter().map(|(id, (member, votes))| {
            let heard = memory.heard.get(&id);
            let since = heard.map(|heard| &heard.at).or(memory.asked_since.get(&id));
            Known {
                id,
                name: member.name,
                zone: member.zone,
                client_urls: member.client_urls,
                peer_urls: member.peer_urls,
                votes,
                latest: heard.map(|heard| heard.latest.clone()),
                before: heard.and_then(|heard| heard.before.clone()),
                age: since.map_or(Duration::ZERO, Instant::elapsed),
                is_older: memory.older.contains(&id),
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
        Gathered {
            cluster_id: node.identity().cluster_id,
            own: node.identity().member_id,
            at_unix_ms: node.instruments().timeline().now_ms(),
            members: members.collect(),
            alarms: alarms.collect(),
            report: None,
        }
    }
}
