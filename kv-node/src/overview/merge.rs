//! Combines the responses of all members. No I/O and no clock.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use kv_process::words::count;
use kv_proto::{
    cluster::{Alarm, Cluster, Event, Load, Member, Next},
    copies::Copies,
};

use super::{
    messages::StateResponse,
    problems::{self, Case, Code, Finding},
    units::millis,
};
use crate::{
    cluster::membership::report::{DecisionReport, MemberHealth, MemberReport, Report},
    telemetry::instruments::{outage_since, quantile_us},
};

/// A response is used as the current state of a member for this long.
pub(super) const FRESH: Duration = Duration::from_secs(3);
/// Several members notice the same event within this time, in milliseconds.
const NOTICED_WITHIN_MS: u64 = 5_000;
/// Shorter silences are reported without their duration, in milliseconds.
const SILENT_MS_MIN: u64 = 1_000;
/// Number of events in the timeline.
const EVENTS_MAX: usize = 60;

/// Everything that the reporting member knows.
#[derive(Debug, Clone, Default)]
pub(super) struct Gathered {
    pub(super) cluster_id: u64,
    /// The ID of the reporting member.
    pub(super) own: u64,
    pub(super) at_unix_ms: u64,
    pub(super) members: Vec<Known>,
    pub(super) alarms: Vec<Alarm>,
    /// The report of a leader that runs an older release.
    pub(super) report: Option<Report>,
}

impl Gathered {
    /// Whether the leader has reported with its state.
    pub(super) fn has_report(&self) -> bool {
        report(self).is_some()
    }
}

/// A member, and its latest responses.
#[derive(Debug, Clone, Default)]
pub(super) struct Known {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) zone: String,
    pub(super) client_urls: Vec<String>,
    pub(super) peer_urls: Vec<String>,
    pub(super) votes: bool,
    pub(super) latest: Option<StateResponse>,
    /// The response before the latest one.
    pub(super) before: Option<StateResponse>,
    /// The age of the latest response. Without one, for how long it has been asked.
    pub(super) age: Duration,
    /// Whether the member responds, but its release does not report its state.
    pub(super) is_older: bool,
}

impl Known {
    /// The latest response, if it is recent.
    pub(super) fn fresh(&self) -> Option<&StateResponse> {
        self.latest.as_ref().filter(|_| self.age <= FRESH)
    }
}

/// The cluster as the reporting member sees it.
pub(super) struct Merged {
    pub(super) cluster: Cluster,
    /// The problems of `cluster`, with all their fields.
    pub(super) findings: Vec<Finding>,
    pub(super) copies: Copies,
}

pub(super) fn merge(gathered: &Gathered) -> Merged {
    let report = report(gathered);
    let mut cluster = described(gathered, report);
    let copies = copies(gathered, cluster.leader.as_deref());
    let ids: Vec<String> = gathered
        .members
        .iter()
        .map(|known| format!("{:x}", known.id))
        .collect();
    let members = ids.iter().zip(&gathered.members);
    let evidence = members
        .clone()
        .filter_map(|(id, known)| Some((&**id, known.fresh()?.evidence.as_ref()?)));
    let mut held_back: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (id, known) in members {
        if let Some(release) = known
            .latest
            .as_ref()
            .and_then(|it| it.compatible_with.as_ref())
        {
            held_back.entry(release).or_default().push(id);
        }
    }
    let case = Case {
        cluster: &cluster,
        seen: report.map_or(&[], |report| &report.members),
        evidence: evidence.collect(),
    };
    let findings = problems::find(&case, &copies, &held_back);
    cluster.failure_tolerance = cluster
        .failure_tolerance
        .map(|by_leader| problems::tolerance(&case, by_leader));
    let availability = problems::availability(&cluster, &copies, &findings);
    cluster.summary = format!("{availability}. {}", problems::summary(&cluster));
    cluster.problems = findings
        .iter()
        .map(|finding| finding.problem.clone())
        .collect();
    let impairing = findings.iter().filter(|finding| finding.code.impairs());
    let impaired: Vec<&String> = impairing.flat_map(|finding| &finding.culprits).collect();
    for member in &mut cluster.members {
        if member.health == "healthy" && impaired.contains(&&member.id) {
            "impaired".clone_into(&mut member.health);
        }
    }
    if let Some(fork) = findings
        .iter()
        .find(|finding| finding.code == Code::HistoryForked)
    {
        show_fork(&mut cluster, fork);
    }
    Merged {
        cluster,
        findings,
        copies,
    }
}

/// A leader takes a member with another history for silent, and the distance between their logs
/// means nothing.
pub(super) fn show_fork(cluster: &mut Cluster, fork: &Finding) {
    let is_involved = |id: &String| fork.culprits.contains(id) || fork.suspects.contains(id);
    for member in cluster.members.iter_mut().filter(|it| is_involved(&it.id)) {
        "impaired".clone_into(&mut member.health);
        member.silent_for_ms = None;
        member.silent_for_at_least = false;
        member.lag = None;
    }
    let voters = count(cluster.voters, "voter");
    let is_outvoted =
        |member: &&Member| member.role != "learner" && fork.culprits.contains(&member.id);
    let agreeing =
        problems::responding(cluster) - cluster.members.iter().filter(is_outvoted).count();
    cluster.summary = match (&fork.culprits[..], &fork.suspects[..]) {
        ([], []) => "Forked history: the member with the other history does not respond".to_owned(),
        ([], [_]) => "Forked history: this member serves no client".to_owned(),
        ([], _) => format!("Forked history: no side has a majority of the {voters}"),
        _ => format!("Forked history: {agreeing} of {voters} agree"),
    };
}

/// What the leader has last said about the archive and the standby.
fn copies(gathered: &Gathered, leader: Option<&str>) -> Copies {
    let mut members = gathered.members.iter();
    let leader = members.find(|known| Some(&*format!("{:x}", known.id)) == leader);
    let copies = leader.and_then(|known| known.latest.as_ref()?.copies.clone());
    copies.unwrap_or_default()
}

/// The cluster without its diagnosis.
fn described(gathered: &Gathered, report: Option<&Report>) -> Cluster {
    let leader = report
        .map(|report| report.leader.clone())
        .or_else(|| leader_named_by_others(gathered));
    let members = gathered.members.iter();
    // After an election, the report of the old leader may still be the latest one.
    let term = report.map(|report| report.term).or_else(|| {
        let terms = members
            .clone()
            .filter_map(|known| Some(known.fresh()?.node.term));
        terms.max()
    });
    let timeline = timeline(gathered, report);
    let mut shown: Vec<Member> = members
        .clone()
        .map(|known| member(gathered, known, report, leader.as_deref(), &timeline))
        .collect();
    shown.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    let mut cluster = Cluster {
        cluster_id: format!("{:x}", gathered.cluster_id),
        reported_by: format!("{:x}", gathered.own),
        at_unix_ms: gathered.at_unix_ms,
        term: term.unwrap_or(0),
        voters: members.filter(|known| known.votes).count(),
        failure_tolerance: None,
        summary: String::new(),
        problems: Vec::new(),
        timeline,
        alarms: gathered.alarms.clone(),
        busiest: Vec::new(),
        hides_busiest: false,
        members: shown,
        leader,
    };
    // The report may be older than a change of the members.
    let spare = problems::responding(&cluster).saturating_sub(cluster.voters / 2 + 1);
    cluster.failure_tolerance = report.map(|report| report.failure_tolerance.min(spare as i64));
    cluster
}

/// The report of the leader, if there is one that reaches a quorum.
fn report(gathered: &Gathered) -> Option<&Report> {
    let reports = gathered
        .members
        .iter()
        .filter_map(|known| known.fresh()?.report.as_ref());
    // If the tolerance is only negative because members are stalled, there still is a leader.
    let has_quorum = |report: &&Report| {
        let has = |is_wanted: fn(&MemberReport) -> bool| report.members.iter().any(is_wanted);
        report.failure_tolerance >= 0
            || has(|member| member.is_stalled)
                && !has(|member| member.health == MemberHealth::NoQuorum)
    };
    let leading = reports.chain(&gathered.report).filter(has_quorum);
    leading.max_by_key(|report| report.term)
}

/// The leader without a report: it may not respond to the reporting member, or run a release
/// without this call.
///
/// A leader that has lost its quorum still sends heartbeats. So a member that hears them cannot
/// tell whether it leads: the leader itself can, and otherwise a majority of the voters. The word
/// of a learner does not count.
fn leader_named_by_others(gathered: &Gathered) -> Option<String> {
    let members = gathered.members.iter();
    let named = members.clone().filter_map(|known| {
        let node = &known.fresh()?.node;
        Some((node.term, node.leader.as_ref()?))
    });
    let (_, leader) = named.max()?;
    let is_leader = |known: &Known| format!("{:x}", known.id) == *leader;
    let follows = |known: &Known| {
        let answer = known.fresh();
        known.is_older || answer.is_some_and(|answer| answer.node.leader.as_ref() == Some(leader))
    };
    let itself = members.clone().find(|known| is_leader(known));
    let voters = members.filter(|known| known.votes);
    let backing = voters
        .clone()
        .filter(|known| is_leader(known) || follows(known));
    let has_majority = backing.count() > voters.count() / 2;
    let leads = match itself.and_then(Known::fresh) {
        // Any report of this leader lacks a quorum, or it would have been used. A few late
        // heartbeats cause that, as during a membership change.
        Some(answer) => {
            answer.node.leader.as_ref() == Some(leader) && (answer.report.is_none() || has_majority)
        }
        None => has_majority,
    };
    leads.then(|| leader.clone())
}

fn member(
    gathered: &Gathered,
    known: &Known,
    report: Option<&Report>,
    leader: Option<&str>,
    timeline: &[Event],
) -> Member {
    let id = format!("{:x}", known.id);
    let seen = report.and_then(|report| report.members.iter().find(|member| member.id == id));
    let health = health(known, seen, leader);
    let of_leader = gathered
        .members
        .iter()
        .find(|other| Some(&*format!("{:x}", other.id)) == leader);
    let from_leader = of_leader.and_then(Known::fresh);
    let last = |answer: &StateResponse| answer.node.log.last;
    let outage_ms =
        outage_since(timeline, known.id).map(|since| gathered.at_unix_ms.saturating_sub(since));
    let silence = (health == "silent").then(|| silence(known, seen, outage_ms));
    Member {
        role: match () {
            () if leader == Some(&id) => "leader",
            () if known.votes => "voter",
            () => "learner",
        }
        .to_owned(),
        silent_for_ms: silence.map(|(ms, _)| ms).filter(|ms| *ms >= SILENT_MS_MIN),
        silent_for_at_least: silence.is_some_and(|(_, is_minimum)| is_minimum),
        health: health.to_owned(),
        next: report
            .zip(seen)
            .and_then(|(report, seen)| Some(planned(report, seen.next.as_ref()?))),
        voted_for_leader: voted(known, of_leader),
        round_trip_us: from_leader.and_then(|answer| answer.round_trips_us.get(&known.id).copied()),
        lag: from_leader
            .zip(known.fresh())
            .map(|(leader, own)| last(leader).saturating_sub(last(own)))
            // A stalled member may have all entries, but only in memory.
            .filter(|lag| *lag > 0 || health != "stalled"),
        age_ms: known.latest.as_ref().map(|_| millis(known.age)),
        node: known.latest.as_ref().map(|answer| answer.node.clone()),
        load: known
            .fresh()
            .zip(known.before.as_ref())
            .and_then(|(now, before)| load(now, before)),
        name: known.name.clone(),
        zone: known.zone.clone(),
        client_urls: known.client_urls.clone(),
        peer_urls: known.peer_urls.clone(),
        id,
    }
}

/// How long a member has been silent in milliseconds, and whether that is only a lower bound. The
/// time is exact if the reporting member has heard from the silent one itself. A leader only counts
/// from its election, but the timeline also has the outages that earlier leaders recorded.
fn silence(known: &Known, seen: Option<&MemberReport>, outage_ms: Option<u64>) -> (u64, bool) {
    let by_leader = seen.map_or(0, |seen| seen.for_ms);
    let unheard = millis(known.age);
    match known.latest {
        Some(_) => (unheard.max(by_leader), unheard < by_leader),
        None => (unheard.max(by_leader).max(outage_ms.unwrap_or(0)), true),
    }
}

fn health(known: &Known, seen: Option<&MemberReport>, leader: Option<&str>) -> &'static str {
    match seen.map(|seen| seen.health) {
        Some(MemberHealth::Healthy | MemberHealth::NoQuorum) => "healthy",
        Some(MemberHealth::CatchingUp) if seen.is_some_and(|seen| !seen.is_stalled) => {
            "catching_up"
        }
        Some(MemberHealth::CatchingUp | MemberHealth::Stalled) => "stalled",
        Some(MemberHealth::Silent) => "silent",
        Some(MemberHealth::Unstarted) => "unstarted",
        None if known.name.is_empty() => "unstarted",
        None if known.fresh().is_none() && !known.is_older => "silent",
        None if leader.is_none() => "no_leader",
        // Others reach the leader, but this member does not.
        None if known
            .fresh()
            .is_some_and(|answer| answer.node.leader.is_none()) =>
        {
            "no_leader"
        }
        None => "healthy",
    }
}

/// Whether a member voted for the leader of the current term. `None` if it has been restarted
/// since, or was not asked.
fn voted(known: &Known, leader: Option<&Known>) -> Option<bool> {
    let leader = leader?;
    let term = leader.fresh()?.node.term;
    if leader.id == known.id {
        return Some(true);
    }
    let ballot = known
        .latest
        .as_ref()?
        .ballot
        .filter(|ballot| ballot.term == term)?;
    Some(ballot.granted && ballot.candidate == leader.id)
}

/// Requests per second between two responses of a member; `None` if it was restarted in between.
fn load(now: &StateResponse, before: &StateResponse) -> Option<Load> {
    let passed_ms = now.node.uptime_ms.checked_sub(before.node.uptime_ms)?;
    if passed_ms == 0 {
        return None;
    }
    let since = |now: &[u64], before: &[u64]| -> Vec<u64> {
        let before = before.iter().copied().chain(std::iter::repeat(0));
        now.iter()
            .zip(before)
            .map(|(now, before)| now.saturating_sub(before))
            .collect()
    };
    let writes = since(&now.writes, &before.writes);
    let reads = since(&now.reads, &before.reads);
    let per_s = |counts: &[u64]| counts.iter().sum::<u64>() as f64 * 1000.0 / passed_ms as f64;
    Some(Load {
        writes_per_s: per_s(&writes),
        reads_per_s: per_s(&reads),
        write_p50_us: quantile_us(&writes, 0.5),
        write_p99_us: quantile_us(&writes, 0.99),
        read_p50_us: quantile_us(&reads, 0.5),
        read_p99_us: quantile_us(&reads, 0.99),
    })
}

/// What autopilot does next with a member.
fn planned(report: &Report, next: &Next) -> String {
    let by = report
        .members
        .iter()
        .find(|member| Some(&member.id) == next.by.as_ref());
    next.in_words(by.map(|member| &*member.name))
}

/// The events of all members, each of them once.
fn timeline(gathered: &Gathered, report: Option<&Report>) -> Vec<Event> {
    let noted = gathered
        .members
        .iter()
        .filter_map(|known| known.latest.as_ref());
    let decisions = report
        .into_iter()
        .flat_map(|report| report.decisions.iter().map(decided));
    let mut events: Vec<Event> = noted
        .flat_map(|answer| answer.events.iter().cloned())
        .chain(decisions)
        .collect();
    events.sort_by(|a, b| (&a.text, a.at_unix_ms).cmp(&(&b.text, b.at_unix_ms)));
    events.dedup_by(|later, first| {
        later.text == first.text && later.at_unix_ms.abs_diff(first.at_unix_ms) < NOTICED_WITHIN_MS
    });
    events.sort_by_key(|event| Reverse(event.at_unix_ms));
    events.truncate(EVENTS_MAX);
    events
}

fn decided(decision: &DecisionReport) -> Event {
    let names = decision.members.join(", ");
    let what = match (decision.action.as_str(), decision.members.as_slice()) {
        ("replace", [gone, by]) => format!("Autopilot replaces {gone} with {by}"),
        ("remove", _) => format!("Autopilot removes {names}"),
        ("promote", [_]) => format!("Autopilot makes {names} a voter"),
        ("promote", _) => format!("Autopilot makes {names} voters"),
        (action, _) => format!("Autopilot: {action} {names}"),
    };
    Event {
        at_unix_ms: decision.at_unix_ms,
        kind: "autopilot".to_owned(),
        member: None,
        text: match &decision.error {
            Some(error) => format!("{what}; this may have failed: {error}"),
            None => what,
        },
    }
}

#[cfg(test)]
mod tests;
