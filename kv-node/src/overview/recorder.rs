//! Records cluster events in the timeline by comparing the cluster's state at intervals. Also
//! samples the ages of revisions.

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
    telemetry::audit::Line,
    telemetry::instruments::{Kind, outage_since},
};

/// Interval of comparisons. Changes of the leader and the members are noticed at once.
const INTERVAL: Duration = Duration::from_secs(1);
/// A leader that is missing for less time has only been replaced.
const MISSING_MIN: Duration = Duration::from_secs(1);
/// A node that has just found the leader still receives the changes that it missed, and must not
/// note them as new.
const CATCHING_UP: Duration = Duration::from_secs(5);

/// What a node knows about its cluster at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Observation {
    /// The term and the name of the leader.
    leader: Option<(u64, String)>,
    /// The last leader, while there is none.
    lost: Option<(u64, String)>,
    /// The name of each member that has been started, and whether it votes.
    members: BTreeMap<u64, (String, bool)>,
    /// Whether each member responds, if this is known. Only the leader knows.
    responds: Option<BTreeMap<u64, bool>>,
    /// The members with an outage in the timeline, which an earlier leader may have noted.
    silent: BTreeSet<u64>,
    /// The raised alarms, as text.
    alarms: BTreeSet<String>,
}

/// Records changes until the node stops. `name` is its own.
pub(crate) async fn record(node: Node, name: String) {
    let timeline = node.instruments().timeline();
    let mut metrics = RoleWatcher::new(&node.inner.raft);
    let mut before = observe(&node);
    let mut led_since = None;
    let mut missing_since = None;
    let mut committed = None;
    let mut won = None;
    timeline.note(Kind::Start, format!("{name} was started"));
    loop {
        // Raft's metrics end when the node stops.
        if let Ok(Err(_)) = tokio::time::timeout(INTERVAL, metrics.changed()).await {
            return;
        }
        metrics.borrow_and_update();
        await_quorum(&node, &mut won).await;
        node.instruments().stop_if_unused();
        // A node that is behind gets revisions late, which would make them look newer. So it must
        // have applied what the cluster had committed at the previous sample.
        let is_ready = node.checks().iter().all(|check| check.failure.is_none());
        let (now_committed, applied) = progress(&node);
        if is_ready && committed.is_some() && applied >= committed {
            node.instruments()
                .ages()
                .see(Instant::now(), node.store().revision());
        }
        committed = now_committed.filter(|_| is_ready);
        let mut after = observe(&node);
        match after.leader {
            Some(_) => missing_since = None,
            None if missing_since.get_or_insert_with(Instant::now).elapsed() < MISSING_MIN => {
                after.leader.clone_from(&before.leader);
            }
            None => {}
        }
        after.remember(&before);
        led_since = after
            .leader
            .as_ref()
            .and(led_since.or_else(|| Some(Instant::now())));
        let is_current = after.responds.is_some()
            || led_since.is_some_and(|since| since.elapsed() >= CATCHING_UP);
        for (kind, text) in changes(&name, &before, &after) {
            if let Some(audit) = node.audit().filter(|_| is_current && kind == Kind::Member) {
                // Audit all membership changes, including those that no client requested, such as a
                // join or a replacement.
                let line = Line {
                    action: "membership",
                    detail: Some(text.clone()),
                    outcome: "ok",
                    ..Line::default()
                };
                audit.log(node.unix_ms(), line);
            }
            if is_current || kind != Kind::Member {
                timeline.note(kind, text);
            }
        }
        before = after;
    }
}

/// If this node has won an election since the term in `won`, waits until a quorum has answered it.
/// Only then does it count as the leader, but that changes none of the metrics that wake the
/// callers.
pub(super) async fn await_quorum(node: &Node, won: &mut Option<u64>) {
    let term = node.inner.leadership.leading_term();
    if std::mem::replace(won, term) != term && term.is_some() {
        node.wait_for_leader().await;
    }
}

impl Observation {
    /// Keeps the last leader.
    fn remember(&mut self, before: &Observation) {
        if self.leader.is_none() {
            self.lost = before.leader.clone().or_else(|| before.lost.clone());
        }
    }
}

/// The last entry that the cluster has committed, as far as this node knows since its start, and
/// the last one that it has applied.
fn progress(node: &Node) -> (Option<u64>, Option<u64>) {
    let metrics = node.inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let committed = metrics.cluster_committed.map(|id| id.index);
    (committed, metrics.last_applied.map(|id| id.index))
}

fn observe(node: &Node) -> Observation {
    // These calls borrow the metrics too. They must precede the borrow below, or a writer that
    // arrives in between would cause a deadlock.
    let responds =
        (node.inner.leadership.current() == Leader::Local).then(|| node.membership().responds());
    let leader = node.leader();
    let raised = node.alarms();
    let is_heard = |term| responds.is_some() || node.inner.leadership.has_contact_in_term(term);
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
    let name_of = |id: u64| {
        members
            .get(&id)
            .map_or_else(|| format!("{id:x}"), |(name, _)| name.clone())
    };
    let alarms = raised.into_iter().map(|alarm| {
        let name = name_of(alarm.member_id);
        match alarm.kind {
            AlarmKind::NoSpace => format!("{name} has no space left"),
            AlarmKind::Corrupt => {
                format!("the data of {name} differs from the other members' data")
            }
        }
    });
    let events = node.instruments().timeline().shared();
    let is_silent = |id: &u64| outage_since(&events, *id).is_some();
    Observation {
        // A new node hears the leader before it knows the names.
        leader: leader
            .filter(|_| is_heard(term))
            .and_then(|id| Some((term, members.get(&id)?.0.clone()))),
        lost: None,
        responds,
        silent: members.keys().copied().filter(is_silent).collect(),
        alarms: alarms.collect(),
        members,
    }
}

/// What happened between two moments, as the member `own` sees it.
fn changes(own: &str, before: &Observation, after: &Observation) -> Vec<(Kind, String)> {
    let mut changes = Vec::new();
    match (&before.leader, &after.leader) {
        (Some((_, name)), None) => changes.push((
            Kind::Health,
            if name == own {
                format!("{own} stopped leading")
            } else {
                format!("{own} lost contact with the leader, {name}")
            },
        )),
        (None, Some(found)) if before.lost.as_ref() == Some(found) => changes.push((
            Kind::Health,
            if found.1 == own {
                format!("{own} leads again")
            } else {
                format!("{own} is in contact with {} again", found.1)
            },
        )),
        // Only the winner knows when the election was: others may have been paused or down.
        (old, Some(found @ (term, name))) if name == own && old.as_ref() != Some(found) => {
            changes.push((
                Kind::Election,
                format!("{name} became the leader of term {term}"),
            ));
        }
        _ => {}
    }
    if !before.members.is_empty() {
        changes.extend(of_members(before, after).map(|text| (Kind::Member, text)));
    }
    changes.extend(outages(before, after));
    let raised = after.alarms.difference(&before.alarms);
    changes.extend(raised.map(|alarm| (Kind::Alarm, format!("Alarm: {alarm}"))));
    let ended = before.alarms.difference(&after.alarms);
    changes.extend(ended.map(|alarm| (Kind::Alarm, format!("Alarm ended: {alarm}"))));
    changes
}

/// The outages that began or ended, if this node leads.
fn outages(before: &Observation, after: &Observation) -> impl Iterator<Item = (Kind, String)> {
    after
        .responds
        .iter()
        .flatten()
        .filter_map(|(id, responds)| {
            let (name, _) = after.members.get(id)?;
            let has_responded =
                before.responds.as_ref().and_then(|before| before.get(id)) == Some(&true);
            match (after.silent.contains(id), responds) {
                (false, false) if has_responded => {
                    Some((Kind::Outage(*id), format!("{name} stopped responding")))
                }
                // The outage may have caused this leader's election, which is already in the
                // timeline.
                (false, false) => Some((Kind::Outage(*id), format!("{name} does not respond"))),
                (true, true) => Some((Kind::Recovery(*id), format!("{name} responds again"))),
                _ => None,
            }
        })
}

fn of_members(before: &Observation, after: &Observation) -> impl Iterator<Item = String> {
    let arrived =
        after
            .members
            .iter()
            .filter_map(|(id, (name, votes))| match before.members.get(id) {
                None => Some(format!("{name} joined")),
                Some((_, voted)) if votes != voted => Some(if *votes {
                    format!("{name} became a voter")
                } else {
                    format!("{name} is no longer a voter")
                }),
                Some(_) => None,
            });
    let left = before
        .members
        .iter()
        .filter(|(id, _)| !after.members.contains_key(id));
    arrived.chain(left.map(|(_, (name, _))| format!("{name} is no longer a member")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(
        leader: Option<(u64, &str)>,
        members: &[(u64, bool)],
        responds: Option<&[(u64, bool)]>,
    ) -> Observation {
        Observation {
            leader: leader.map(|(term, name)| (term, name.to_owned())),
            lost: None,
            members: members
                .iter()
                .map(|(id, votes)| (*id, (format!("n{id}"), *votes)))
                .collect(),
            responds: responds.map(|all| all.iter().copied().collect()),
            silent: BTreeSet::new(),
            alarms: BTreeSet::new(),
        }
    }

    fn texts(before: &Observation, after: &Observation) -> Vec<String> {
        changes("n2", before, after)
            .into_iter()
            .map(|(_, text)| text)
            .collect()
    }

    #[test]
    fn each_change_is_noted_once() {
        let calm = seen(Some((3, "n1")), &[(1, true), (2, true)], Some(&[]));
        assert!(texts(&calm, &calm).is_empty());
        let mut lost = seen(None, &[(1, true), (2, true)], None);
        lost.remember(&calm);
        assert_eq!(texts(&calm, &lost), ["n2 lost contact with the leader, n1"]);
        assert_eq!(texts(&lost, &calm), ["n2 is in contact with n1 again"]);
        let elected = seen(
            Some((4, "n2")),
            &[(1, true), (2, true)],
            Some(&[(1, false)]),
        );
        assert_eq!(
            texts(&lost, &elected),
            ["n2 became the leader of term 4", "n1 does not respond"]
        );
        let other = seen(Some((5, "n1")), &[(1, true), (2, true)], None);
        assert!(texts(&elected, &other).is_empty());
        let replaced = seen(Some((4, "n2")), &[(2, true), (3, false)], Some(&[]));
        assert_eq!(
            texts(&elected, &replaced),
            ["n3 joined", "n1 is no longer a member"]
        );
        let promoted = seen(Some((4, "n2")), &[(2, true), (3, true)], None);
        assert_eq!(texts(&replaced, &promoted), ["n3 became a voter"]);
    }

    #[test]
    fn the_members_at_the_start_are_not_noted() {
        let started = seen(None, &[], None);
        let joined = seen(Some((3, "n1")), &[(1, true), (2, true)], None);
        assert!(texts(&started, &joined).is_empty());
        let elected = seen(Some((1, "n2")), &[(1, true), (2, true)], None);
        assert_eq!(
            texts(&started, &elected),
            ["n2 became the leader of term 1"]
        );
    }

    #[test]
    fn an_outage_is_noted_once_even_if_the_leader_changes() {
        let members = [(1, true), (2, true), (3, true)];
        let calm = seen(Some((3, "n2")), &members, Some(&[(3, true)]));
        let failed = seen(Some((3, "n2")), &members, Some(&[(3, false)]));
        assert_eq!(texts(&calm, &failed), ["n3 stopped responding"]);

        let noted = |responds| Observation {
            silent: [3].into(),
            ..seen(Some((4, "n2")), &members, responds)
        };
        let following = noted(None);
        let leading = noted(Some(&[(3, false)]));
        assert!(texts(&following, &leading).is_empty());
        // A leader without a quorum does not know who responds.
        assert!(texts(&leading, &noted(Some(&[]))).is_empty());
        assert_eq!(
            texts(&following, &noted(Some(&[(3, true)]))),
            ["n3 responds again"]
        );
    }

    #[test]
    fn alarms_come_and_go() {
        let calm = seen(Some((3, "n1")), &[(1, true)], None);
        let alarmed = Observation {
            alarms: ["n1 has no space left".to_owned()].into(),
            ..calm.clone()
        };
        assert_eq!(texts(&calm, &alarmed), ["Alarm: n1 has no space left"]);
        assert_eq!(
            texts(&alarmed, &calm),
            ["Alarm ended: n1 has no space left"]
        );
    }
}
