//! Records cluster events in the timeline by comparing the cluster's state at intervals. Also
//! samples the ages of revisions.
//!
//! The *timeline* is the node's list of recent events, which the web console shows. It belongs to
//! the node's *instruments*, the measurements for the console. The expensive ones are disabled
//! while the console is not in use.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kv_core::AlarmKind;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use crate::{
    consensus::raft::leader::Leader,
    consensus::raft::roles::RoleWatcher,
    node::Node,
    telemetry::audit::AuditRecord,
    telemetry::instruments::{TimelineEventKind, outage_since},
};

/// Interval of comparisons. Changes of the leader and the members are noticed at once.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter time without a leader is an ordinary election, and is not recorded.
const LEADERLESS_MIN: Duration = Duration::from_secs(1);
/// A node that has just found the leader still receives the changes that it missed, and must not
/// note them as new.
const CATCH_UP_PERIOD: Duration = Duration::from_secs(5);

/// What a node knows about its cluster at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Observation {
    /// The term and the name of the leader.
    leader: Option<(u64, String)>,
    /// The last leader, while there is none.
    last_leader: Option<(u64, String)>,
    /// The name of each member that has been started, and whether it votes.
    members: BTreeMap<u64, (String, bool)>,
    /// Whether each member responds, if this is known. Only the leader knows.
    responsiveness: Option<BTreeMap<u64, bool>>,
    /// The members with an outage in the timeline, which an earlier leader may have noted.
    recorded_outages: BTreeSet<u64>,
    /// The raised alarms, as text.
    alarms: BTreeSet<String>,
}

/// Records changes until the node stops. `name` is this node's member name.
pub(crate) async fn record_events(node: Node, name: String) {
    let timeline = node.instruments().timeline();
    let mut roles = RoleWatcher::new(&node.inner.raft);
    let mut before = observe(&node);
    let mut leader_known_since: Option<Instant> = None;
    let mut leaderless_since = None;
    let mut last_commit_index = None;
    let mut won_term = None;
    timeline.record(TimelineEventKind::Start, format!("{name} was started"));

    loop {
        // Raft's metrics end when the node stops.
        let next_comparison = node.timer().deadline(COMPARISON_INTERVAL);
        if let Ok(Err(_)) = tokio::time::timeout_at(next_comparison, roles.changed()).await {
            return;
        }
        roles.borrow_and_update();
        wait_for_quorum_after_election(&node, &mut won_term).await;
        node.instruments().disable_if_idle();

        last_commit_index = sample_revision_age(&node, last_commit_index);

        let mut after = observe(&node);
        // Keep the previous leader until there has been none for `LEADERLESS_MIN`.
        match after.leader {
            Some(_) => leaderless_since = None,
            None if leaderless_since.get_or_insert_with(Instant::now).elapsed()
                < LEADERLESS_MIN =>
            {
                after.leader.clone_from(&before.leader);
            }
            None => {}
        }
        after.carry_over_last_leader(&before);

        if after.leader.is_none() {
            leader_known_since = None;
        } else if leader_known_since.is_none() {
            leader_known_since = Some(Instant::now());
        }
        // Only the leader knows `responsiveness`, and it has missed no changes.
        let is_caught_up = after.responsiveness.is_some()
            || leader_known_since.is_some_and(|since| since.elapsed() >= CATCH_UP_PERIOD);

        for (kind, text) in describe_changes(&name, &before, &after) {
            if let Some(audit) = node.audit()
                && is_caught_up
                && kind == TimelineEventKind::Member
            {
                // Audit all membership changes, including those that no client requested, such as a
                // join or a replacement.
                let line = AuditRecord {
                    action: "membership",
                    detail: Some(text.clone()),
                    outcome: "ok",
                    ..AuditRecord::default()
                };
                audit.log(node.unix_ms(), line);
            }
            if is_caught_up || kind != TimelineEventKind::Member {
                timeline.record(kind, text);
            }
        }
        before = after;
    }
}

/// Records the current revision with the current time. Returns the commit index, or `None` if the
/// node is not ready. The caller passes that to the next call as `last_commit_index`.
fn sample_revision_age(node: &Node, last_commit_index: Option<u64>) -> Option<u64> {
    // A node that is behind gets revisions late, which would make them look newer. So it must
    // have applied what the cluster had committed at the previous sample.
    let is_ready = node.checks().iter().all(|check| check.failure.is_none());
    let (commit_index, applied) = committed_and_applied(node);
    if is_ready && last_commit_index.is_some() && applied >= last_commit_index {
        node.instruments()
            .revision_ages()
            .record(Instant::now(), node.store().revision());
    }
    if is_ready { commit_index } else { None }
}

/// If this node has won an election since the term in `won_term`, waits until a quorum has answered
/// it, and updates `won_term`. Only then does the node count as the leader, but no change of the
/// metrics signals that to the callers.
pub(super) async fn wait_for_quorum_after_election(node: &Node, won_term: &mut Option<u64>) {
    let term = node.inner.leadership.leading_term();
    let previous_term = std::mem::replace(won_term, term);
    if term.is_some() && term != previous_term {
        node.wait_for_leader().await;
    }
}

impl Observation {
    /// Remembers the last leader while there is none, so that its return is not taken for an
    /// election.
    fn carry_over_last_leader(&mut self, before: &Observation) {
        if self.leader.is_none() {
            self.last_leader = before.leader.clone().or_else(|| before.last_leader.clone());
        }
    }
}

/// The last entry that the cluster has committed, as far as this node knows since its start, and
/// the last one that it has applied.
fn committed_and_applied(node: &Node) -> (Option<u64>, Option<u64>) {
    let metrics = node.inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let committed = metrics.cluster_committed.map(|id| id.index);
    (committed, metrics.last_applied.map(|id| id.index))
}

fn observe(node: &Node) -> Observation {
    // These calls borrow the metrics too. They must precede the borrow below, or a writer that
    // arrives in between would cause a deadlock.
    let responsiveness = (node.inner.leadership.current() == Leader::Local)
        .then(|| node.membership().responsiveness());
    let leader = node.leader();
    let raised_alarms = node.alarms();
    let has_leader_contact =
        |term| responsiveness.is_some() || node.inner.leadership.has_contact_in_term(term);

    let metrics = node.inner.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let term = metrics.vote.leader_id.term;
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let members: BTreeMap<u64, (String, bool)> = membership
        .nodes()
        .filter(|(_, member)| member.is_started())
        .map(|(id, member)| (*id, (member.name.clone(), voters.contains(id))))
        .collect();

    let member_name = |id: u64| {
        members
            .get(&id)
            .map_or_else(|| format!("{id:x}"), |(name, _)| name.clone())
    };
    let alarms = raised_alarms.into_iter().map(|alarm| {
        let name = member_name(alarm.member_id);
        match alarm.kind {
            AlarmKind::NoSpace => format!("{name} has no space left"),
            AlarmKind::Corrupt => {
                format!("the data of {name} differs from the other members' data")
            }
        }
    });

    // Shared events, such as outages, are noticed by one member and passed on to the others.
    let events = node.instruments().timeline().shared_events();
    Observation {
        // A new node hears the leader before it knows the names.
        leader: leader
            .filter(|_| has_leader_contact(term))
            .and_then(|id| members.get(&id))
            .map(|(name, _is_voter)| (term, name.clone())),
        last_leader: None,
        responsiveness,
        recorded_outages: members
            .keys()
            .copied()
            .filter(|id| outage_since(&events, *id).is_some())
            .collect(),
        alarms: alarms.collect(),
        members,
    }
}

/// What happened between two moments, as the member `local_name` sees it.
fn describe_changes(
    local_name: &str,
    before: &Observation,
    after: &Observation,
) -> Vec<(TimelineEventKind, String)> {
    let mut changes = Vec::new();
    match (&before.leader, &after.leader) {
        (Some((_, name)), None) => changes.push((
            TimelineEventKind::Health,
            if name == local_name {
                format!("{local_name} stopped leading")
            } else {
                format!("{local_name} lost contact with the leader, {name}")
            },
        )),
        (None, Some(leader @ (_term, name))) if before.last_leader.as_ref() == Some(leader) => {
            changes.push((
                TimelineEventKind::Health,
                if name == local_name {
                    format!("{local_name} leads again")
                } else {
                    format!("{local_name} is in contact with {name} again")
                },
            ))
        }
        // Only the winner knows when the election was: others may have been paused or down.
        (old, Some(leader @ (term, name)))
            if name == local_name && old.as_ref() != Some(leader) =>
        {
            changes.push((
                TimelineEventKind::Election,
                format!("{name} became the leader of term {term}"),
            ));
        }
        _ => {}
    }

    // The members that a node learns of at its start have not just joined.
    if !before.members.is_empty() {
        changes.extend(
            membership_changes(before, after).map(|text| (TimelineEventKind::Member, text)),
        );
    }
    changes.extend(outage_changes(before, after));

    let raised_alarms = after.alarms.difference(&before.alarms);
    changes
        .extend(raised_alarms.map(|alarm| (TimelineEventKind::Alarm, format!("Alarm: {alarm}"))));
    let ended = before.alarms.difference(&after.alarms);
    changes.extend(ended.map(|alarm| (TimelineEventKind::Alarm, format!("Alarm ended: {alarm}"))));
    changes
}

/// The outages that began or ended, if this node leads.
fn outage_changes(
    before: &Observation,
    after: &Observation,
) -> impl Iterator<Item = (TimelineEventKind, String)> {
    after
        .responsiveness
        .iter()
        .flatten()
        .filter_map(|(id, responds)| {
            let (name, _) = after.members.get(id)?;
            let was_responding = before
                .responsiveness
                .as_ref()
                .and_then(|before| before.get(id))
                == Some(&true);
            let has_recorded_outage = after.recorded_outages.contains(id);
            match (has_recorded_outage, responds) {
                (false, false) if was_responding => Some((
                    TimelineEventKind::Outage(*id),
                    format!("{name} stopped responding"),
                )),
                // The outage may have caused this leader's election, which is already in the
                // timeline.
                (false, false) => Some((
                    TimelineEventKind::Outage(*id),
                    format!("{name} does not respond"),
                )),
                (true, true) => Some((
                    TimelineEventKind::Recovery(*id),
                    format!("{name} responds again"),
                )),
                _ => None,
            }
        })
}

fn membership_changes(before: &Observation, after: &Observation) -> impl Iterator<Item = String> {
    let joined_or_changed = after
        .members
        .iter()
        .filter_map(|(id, (name, is_voter))| match before.members.get(id) {
            None => Some(format!("{name} joined")),
            Some((_, was_voter)) if is_voter != was_voter => Some(if *is_voter {
                format!("{name} became a voter")
            } else {
                format!("{name} is no longer a voter")
            }),
            Some(_) => None,
        });

    let removed = before
        .members
        .iter()
        .filter(|(id, _)| !after.members.contains_key(id));
    joined_or_changed.chain(removed.map(|(_, (name, _))| format!("{name} is no longer a member")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTER: bool = true;
    const LEARNER: bool = false;
    const RESPONDING: bool = true;
    const SILENT: bool = false;

    /// `leader` is a term and a name. The lists are keyed by member ID, and `responds` is `None` on
    /// a node that does not lead.
    fn observation(
        leader: Option<(u64, &str)>,
        members: &[(u64, bool)],
        responds: Option<&[(u64, bool)]>,
    ) -> Observation {
        Observation {
            leader: leader.map(|(term, name)| (term, name.to_owned())),
            last_leader: None,
            members: members
                .iter()
                .map(|(id, is_voter)| (*id, (format!("n{id}"), *is_voter)))
                .collect(),
            responsiveness: responds.map(|all| all.iter().copied().collect()),
            recorded_outages: BTreeSet::new(),
            alarms: BTreeSet::new(),
        }
    }

    /// The events that n2 records.
    fn change_texts(before: &Observation, after: &Observation) -> Vec<String> {
        describe_changes("n2", before, after)
            .into_iter()
            .map(|(_, text)| text)
            .collect()
    }

    #[test]
    fn each_change_is_recorded_once() {
        let healthy = observation(Some((3, "n1")), &[(1, VOTER), (2, VOTER)], Some(&[]));
        assert!(change_texts(&healthy, &healthy).is_empty());

        let mut lost = observation(None, &[(1, VOTER), (2, VOTER)], None);
        lost.carry_over_last_leader(&healthy);
        assert_eq!(
            change_texts(&healthy, &lost),
            ["n2 lost contact with the leader, n1"]
        );
        assert_eq!(
            change_texts(&lost, &healthy),
            ["n2 is in contact with n1 again"]
        );

        let elected = observation(
            Some((4, "n2")),
            &[(1, VOTER), (2, VOTER)],
            Some(&[(1, SILENT)]),
        );
        assert_eq!(
            change_texts(&lost, &elected),
            ["n2 became the leader of term 4", "n1 does not respond"]
        );

        let other = observation(Some((5, "n1")), &[(1, VOTER), (2, VOTER)], None);
        assert!(change_texts(&elected, &other).is_empty());

        let replaced = observation(Some((4, "n2")), &[(2, VOTER), (3, LEARNER)], Some(&[]));
        assert_eq!(
            change_texts(&elected, &replaced),
            ["n3 joined", "n1 is no longer a member"]
        );

        let promoted = observation(Some((4, "n2")), &[(2, VOTER), (3, VOTER)], None);
        assert_eq!(change_texts(&replaced, &promoted), ["n3 became a voter"]);
    }

    #[test]
    fn initial_members_are_not_recorded_as_joining() {
        let started = observation(None, &[], None);
        let joined = observation(Some((3, "n1")), &[(1, VOTER), (2, VOTER)], None);
        assert!(change_texts(&started, &joined).is_empty());

        let elected = observation(Some((1, "n2")), &[(1, VOTER), (2, VOTER)], None);
        assert_eq!(
            change_texts(&started, &elected),
            ["n2 became the leader of term 1"]
        );
    }

    #[test]
    fn outage_is_recorded_once_across_leader_changes() {
        let members = [(1, VOTER), (2, VOTER), (3, VOTER)];
        let healthy = observation(Some((3, "n2")), &members, Some(&[(3, RESPONDING)]));
        let failed = observation(Some((3, "n2")), &members, Some(&[(3, SILENT)]));
        assert_eq!(change_texts(&healthy, &failed), ["n3 stopped responding"]);

        let with_recorded_outage = |responds| Observation {
            recorded_outages: [3].into(),
            ..observation(Some((4, "n2")), &members, responds)
        };
        let following = with_recorded_outage(None);
        let leading = with_recorded_outage(Some(&[(3, SILENT)]));
        assert!(change_texts(&following, &leading).is_empty());
        // A leader without a quorum does not know who responds.
        assert!(change_texts(&leading, &with_recorded_outage(Some(&[]))).is_empty());
        assert_eq!(
            change_texts(&following, &with_recorded_outage(Some(&[(3, RESPONDING)]))),
            ["n3 responds again"]
        );
    }

    #[test]
    fn raised_and_cleared_alarms_are_recorded() {
        let healthy = observation(Some((3, "n1")), &[(1, VOTER)], None);
        let alarmed = Observation {
            alarms: ["n1 has no space left".to_owned()].into(),
            ..healthy.clone()
        };

        assert_eq!(
            change_texts(&healthy, &alarmed),
            ["Alarm: n1 has no space left"]
        );
        assert_eq!(
            change_texts(&alarmed, &healthy),
            ["Alarm ended: n1 has no space left"]
        );
    }
}
