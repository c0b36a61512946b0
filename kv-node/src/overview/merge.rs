//! Combines the responses of all members. No I/O and no clock.
//!
//! The result is what `quorate status` shows.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use kv_process::words::count;
use kv_proto::{
    cluster::{Alarm, Cluster, Event, Load, Member},
    copies::Copies,
    internals::PlannedChange,
};

use super::{
    attribution::Attribution,
    messages::StateResponse,
    problems::{self, Audience, Code, DiagnosisInput, Finding, SharedResourceInput},
    units::millis,
};
use crate::{
    cluster::membership::report::{AutopilotReport, DecisionReport, MemberHealth, MemberReport},
    telemetry::instruments::{outage_since, quantile_us},
};

/// A response is used as the current state of a member for this long.
pub(super) const RESPONSE_AGE_MAX: Duration = Duration::from_secs(3);
/// Events with the same text that are less than this far apart count as one.
const DUPLICATE_EVENT_WINDOW_MS: u64 = 5_000;
/// Shorter silences are reported without their duration, in milliseconds.
const SILENT_MS_MIN: u64 = 1_000;
/// Number of events in the timeline, which here is the list of the cluster's recent events.
const EVENTS_MAX: usize = 60;

/// Everything that the reporting member knows.
#[derive(Debug, Clone, Default)]
pub(super) struct PollResults {
    pub(super) cluster_id: u64,
    /// The ID of the reporting member.
    pub(super) local_id: u64,
    pub(super) at_unix_ms: u64,
    pub(super) members: Vec<PolledMember>,
    pub(super) alarms: Vec<Alarm>,
    /// The autopilot report of a leader whose release does not include it in its response.
    pub(super) separately_fetched_report: Option<AutopilotReport>,
    /// Which clients and prefixes use the quotas, leases and space.
    pub(super) attribution: Attribution,
}

impl PollResults {
    /// Whether there is an autopilot report of a leader that reaches a quorum.
    pub(super) fn has_leader_report(&self) -> bool {
        leader_report(self).is_some()
    }
}

/// A member, and its latest responses.
#[derive(Debug, Clone, Default)]
pub(super) struct PolledMember {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) zone: String,
    pub(super) client_urls: Vec<String>,
    pub(super) peer_urls: Vec<String>,
    pub(super) is_voter: bool,
    pub(super) latest: Option<StateResponse>,
    /// The response before the latest one.
    pub(super) previous: Option<StateResponse>,
    /// The age of the latest response or, if there is none, the time since the first poll.
    pub(super) age: Duration,
    /// The part of `age` before the first poll that the member has missed.
    pub(super) unpolled: Duration,
    /// Whether the member responds, but its release does not report its state.
    pub(super) runs_older_release: bool,
}

impl PolledMember {
    /// The latest response, if it is recent.
    pub(super) fn fresh_response(&self) -> Option<&StateResponse> {
        self.latest
            .as_ref()
            .filter(|_| self.age <= RESPONSE_AGE_MAX)
    }
}

/// The cluster as the reporting member sees it.
pub(super) struct MergedReport {
    pub(super) cluster: Cluster,
    /// The problems of `cluster`, with all their fields.
    pub(super) findings: Vec<Finding>,
    /// The same findings with the names of keys and clients, for administrators.
    pub(super) detailed_findings: Vec<Finding>,
    /// The state of the archive and of standby replication.
    pub(super) copies: Copies,
}

pub(super) fn merge(results: &PollResults) -> MergedReport {
    let report = leader_report(results);
    let mut cluster = describe_cluster(results, report);
    let copies = archive_and_standby_status(results, cluster.leader.as_deref());

    let ids: Vec<String> = results
        .members
        .iter()
        .map(|polled| format!("{:x}", polled.id))
        .collect();
    let members = ids.iter().zip(&results.members);
    let evidence = members
        .clone()
        .filter_map(|(id, polled)| Some((&**id, polled.fresh_response()?.evidence.as_ref()?)));

    // The IDs of the members that run with `--compatible-with`, by the value of that flag.
    let mut compatible_with: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (id, polled) in members {
        if let Some(release) = polled
            .latest
            .as_ref()
            .and_then(|response| response.compatible_with.as_ref())
        {
            compatible_with.entry(release).or_default().push(id);
        }
    }

    let input = DiagnosisInput {
        cluster: &cluster,
        leader_view: report.map_or(&[], |report| &report.members),
        evidence: evidence.collect(),
    };
    let mut findings = problems::diagnose(&input, &copies, &compatible_with);

    let mut detailed_findings = findings.clone();
    let shared_resources = shared_resource_input(results, problems::is_standby(&cluster, &copies));
    shared_resources.extend_findings(&mut findings, Audience::Public);
    shared_resources.extend_findings(&mut detailed_findings, Audience::Admin);

    cluster.failure_tolerance = cluster
        .failure_tolerance
        .map(|leader_estimate| problems::failure_tolerance(&input, leader_estimate));
    cluster.summary = problems::summarize(&cluster, &copies, &findings);
    cluster.problems = findings
        .iter()
        .map(|finding| finding.problem.clone())
        .collect();

    mark_impaired_members(&mut cluster, &findings);
    if let Some(fork) = findings
        .iter()
        .find(|finding| finding.code == Code::HistoryForked)
    {
        mark_forked_members(&mut cluster, fork);
    }

    MergedReport {
        cluster,
        findings,
        detailed_findings,
        copies,
    }
}

/// The input for findings about resources that applications share, such as quotas and leases.
fn shared_resource_input(results: &PollResults, is_standby: bool) -> SharedResourceInput<'_> {
    let members = results.members.iter();
    let responses = members.filter_map(|polled| Some((&*polled.name, polled.fresh_response()?)));
    SharedResourceInput {
        attribution: &results.attribution,
        responses: responses.collect(),
        is_standby,
    }
}

/// Marks the otherwise healthy members that a finding blames.
fn mark_impaired_members(cluster: &mut Cluster, findings: &[Finding]) {
    let impairing = findings
        .iter()
        .filter(|finding| finding.code.impairs_health());
    let impaired: Vec<&String> = impairing.flat_map(|finding| &finding.culprits).collect();
    for member in &mut cluster.members {
        if member.health == "healthy" && impaired.contains(&&member.id) {
            "impaired".clone_into(&mut member.health);
        }
    }
}

/// Marks the members that a fork involves as impaired, and replaces the summary. Their silence and
/// lag are cleared: a leader reports a forked member as silent, and the distance between forked
/// logs is meaningless.
pub(super) fn mark_forked_members(cluster: &mut Cluster, fork: &Finding) {
    for member in &mut cluster.members {
        if !fork.culprits.contains(&member.id) && !fork.suspects.contains(&member.id) {
            continue;
        }
        "impaired".clone_into(&mut member.health);
        member.silent_for_ms = None;
        member.silent_for_at_least = false;
        member.lag = None;
    }

    let voters = count(cluster.voters, "voter");
    let outvoted = cluster
        .members
        .iter()
        .filter(|member| member.role != "learner" && fork.culprits.contains(&member.id));
    let agreeing = problems::responding_voters(cluster) - outvoted.count();
    // Culprits are the members that disagree with a majority. Without a majority, the members of
    // all sides are suspects. A sole suspect is the reporting member, which the cluster has left
    // behind. If neither is known, the forked member is down.
    cluster.summary = match (&fork.culprits[..], &fork.suspects[..]) {
        ([], []) => "Forked history: the member with the other history does not respond".to_owned(),
        ([], [_]) => "Forked history: this member serves no client".to_owned(),
        ([], _) => format!("Forked history: no side has a majority of the {voters}"),
        _ => format!("Forked history: {agreeing} of {voters} agree"),
    };
}

/// The status of the archive and the standby in the leader's latest response.
fn archive_and_standby_status(results: &PollResults, leader: Option<&str>) -> Copies {
    let mut members = results.members.iter();
    let leader = members.find(|polled| Some(&*format!("{:x}", polled.id)) == leader);
    let copies = leader.and_then(|polled| polled.latest.as_ref()?.copies.clone());
    copies.unwrap_or_default()
}

/// The cluster without its diagnosis.
fn describe_cluster(results: &PollResults, report: Option<&AutopilotReport>) -> Cluster {
    let leader = report
        .map(|report| report.leader.clone())
        .or_else(|| infer_leader(results));
    let members = results.members.iter();
    // After an election, the report of the old leader may still be the latest one.
    let term = report.map(|report| report.term).or_else(|| {
        let terms = members
            .clone()
            .filter_map(|polled| Some(polled.fresh_response()?.node.term));
        terms.max()
    });

    let timeline = merge_timelines(results, report);
    let mut member_statuses: Vec<Member> = members
        .clone()
        .map(|polled| describe_member(results, polled, report, leader.as_deref(), &timeline))
        .collect();
    member_statuses.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));

    let mut cluster = Cluster {
        cluster_id: format!("{:x}", results.cluster_id),
        reported_by: format!("{:x}", results.local_id),
        at_unix_ms: results.at_unix_ms,
        term: term.unwrap_or(0),
        voters: members.filter(|polled| polled.is_voter).count(),
        failure_tolerance: None,
        summary: String::new(),
        problems: Vec::new(),
        timeline,
        alarms: results.alarms.clone(),
        busiest: Vec::new(),
        hides_busiest: false,
        members: member_statuses,
        leader,
    };

    // The report may be older than a change of the members.
    let spare_voters = problems::responding_voters(&cluster).saturating_sub(cluster.voters / 2 + 1);
    cluster.failure_tolerance =
        report.map(|report| report.failure_tolerance.min(spare_voters as i64));
    cluster
}

/// The report of the leader, if there is one that reaches a quorum.
fn leader_report(results: &PollResults) -> Option<&AutopilotReport> {
    let reports = results
        .members
        .iter()
        .filter_map(|polled| polled.fresh_response()?.report.as_ref());
    reports
        .chain(&results.separately_fetched_report)
        .filter(|report| has_quorum(report))
        .max_by_key(|report| report.term)
}

/// Whether the report's leader reaches a quorum. Stalled members respond but store no entries, so
/// it still does if the failure tolerance is only negative because of them.
fn has_quorum(report: &AutopilotReport) -> bool {
    let members = &report.members;
    let has_stalled_member = members.iter().any(|member| member.is_stalled);
    let reports_lost_quorum = members
        .iter()
        .any(|member| member.health == MemberHealth::NoQuorum);
    report.failure_tolerance >= 0 || (has_stalled_member && !reports_lost_quorum)
}

/// Infers the leader when there is no usable autopilot report, for example because the leader is
/// unreachable from the reporting member, or runs an older release.
///
/// A leader that has lost its quorum still sends heartbeats, so one member that names it is no
/// proof. The leader must confirm it itself or, if it does not respond, a majority of the voters
/// must. Learners do not count.
fn infer_leader(results: &PollResults) -> Option<String> {
    let members = results.members.iter();
    let reported_leaders = members.clone().filter_map(|polled| {
        let node = &polled.fresh_response()?.node;
        Some((node.term, node.leader.as_ref()?))
    });
    let (_, leader) = reported_leaders.max()?;

    let is_leader = |polled: &PolledMember| format!("{:x}", polled.id) == *leader;
    let leader_member = members.clone().find(|polled| is_leader(polled));
    let voters = members.filter(|polled| polled.is_voter);
    let supporters = voters.clone().filter(|polled| {
        // An older release does not say whom it follows, so it is assumed to agree.
        is_leader(polled)
            || polled.runs_older_release
            || polled
                .fresh_response()
                .is_some_and(|response| response.node.leader.as_ref() == Some(leader))
    });
    let has_majority = supporters.count() > voters.count() / 2;

    let is_leading = match leader_member.and_then(PolledMember::fresh_response) {
        // If this leader has sent a report, that report shows no quorum, or the caller would have
        // used it. A few late heartbeats can cause that, as during a membership change, so the
        // member still counts as the leader if a majority of the voters follows it.
        Some(response) => {
            response.node.leader.as_ref() == Some(leader)
                && (response.report.is_none() || has_majority)
        }
        None => has_majority,
    };
    is_leading.then(|| leader.clone())
}

fn describe_member(
    results: &PollResults,
    polled: &PolledMember,
    report: Option<&AutopilotReport>,
    leader: Option<&str>,
    timeline: &[Event],
) -> Member {
    let id = format!("{:x}", polled.id);
    let leader_view =
        report.and_then(|report| report.members.iter().find(|member| member.id == id));
    let health = health_label(polled, leader_view, leader);

    let leader_member = results
        .members
        .iter()
        .find(|other| Some(&*format!("{:x}", other.id)) == leader);
    let leader_response = leader_member.and_then(PolledMember::fresh_response);
    let last_index = |response: &StateResponse| response.node.log.last;

    let outage_ms =
        outage_since(timeline, polled.id).map(|since| results.at_unix_ms.saturating_sub(since));
    let silence = (health == "silent").then(|| silence_duration(polled, leader_view, outage_ms));
    let role = if leader == Some(&id) {
        "leader"
    } else if polled.is_voter {
        "voter"
    } else {
        "learner"
    };

    Member {
        role: role.to_owned(),
        silent_for_ms: silence.map(|(ms, _)| ms).filter(|ms| *ms >= SILENT_MS_MIN),
        silent_for_at_least: silence.is_some_and(|(_, is_lower_bound)| is_lower_bound),
        health: health.to_owned(),
        next: report.zip(leader_view).and_then(|(report, leader_view)| {
            Some(describe_next_action(report, leader_view.next.as_ref()?))
        }),
        voted_for_leader: voted_for_leader(polled, leader_member),
        round_trip_us: leader_response
            .and_then(|response| response.round_trips_us.get(&polled.id).copied()),
        lag: leader_response
            .zip(polled.fresh_response())
            .map(|(leader, member)| last_index(leader).saturating_sub(last_index(member)))
            // A stalled member may have all entries, but only in memory.
            .filter(|lag| *lag > 0 || health != "stalled"),
        age_ms: polled.latest.as_ref().map(|_| millis(polled.age)),
        node: polled.latest.as_ref().map(|response| response.node.clone()),
        load: polled
            .fresh_response()
            .zip(polled.previous.as_ref())
            .and_then(|(current, previous)| load_between(current, previous)),
        name: polled.name.clone(),
        zone: polled.zone.clone(),
        client_urls: polled.client_urls.clone(),
        peer_urls: polled.peer_urls.clone(),
        id,
    }
}

/// How long a member has been silent in milliseconds, and whether that is only a lower bound. The
/// time is exact if the reporting member has heard from the silent one itself, and has kept asking.
/// A leader only counts from its election, but the timeline also has the outages that earlier
/// leaders recorded.
fn silence_duration(
    polled: &PolledMember,
    leader_view: Option<&MemberReport>,
    outage_ms: Option<u64>,
) -> (u64, bool) {
    let leader_silence_ms = leader_view.map_or(0, |leader_view| leader_view.for_ms);
    // The periodic diagnosis polls a healthy cluster rarely, and that time is no silence.
    let has_paused = polled.unpolled > RESPONSE_AGE_MAX;
    let response_age_ms = if has_paused {
        millis(polled.age.saturating_sub(polled.unpolled))
    } else {
        millis(polled.age)
    };
    let has_seen_start = polled.latest.is_some() && !has_paused;

    let mut silence_ms = response_age_ms.max(leader_silence_ms);
    if !has_seen_start {
        silence_ms = silence_ms.max(outage_ms.unwrap_or(0));
    }
    let is_lower_bound = !has_seen_start || response_age_ms < leader_silence_ms;
    (silence_ms, is_lower_bound)
}

fn health_label(
    polled: &PolledMember,
    leader_view: Option<&MemberReport>,
    leader: Option<&str>,
) -> &'static str {
    match leader_view.map(|leader_view| leader_view.health) {
        // `NoQuorum` describes a leader that is itself healthy, while too few voters respond.
        Some(MemberHealth::Healthy | MemberHealth::NoQuorum) => "healthy",
        // On the wire, a stalled member is encoded as `CatchingUp` with `is_stalled`.
        Some(MemberHealth::CatchingUp)
            if leader_view.is_some_and(|leader_view| !leader_view.is_stalled) =>
        {
            "catching_up"
        }
        Some(MemberHealth::CatchingUp | MemberHealth::Stalled) => "stalled",
        Some(MemberHealth::Silent) => "silent",
        Some(MemberHealth::Unstarted) => "unstarted",
        // A member gets its name when it first starts.
        None if polled.name.is_empty() => "unstarted",
        None if polled.fresh_response().is_none() && !polled.runs_older_release => "silent",
        None if leader.is_none() => "no_leader",
        // Others reach the leader, but this member does not.
        None if polled
            .fresh_response()
            .is_some_and(|response| response.node.leader.is_none()) =>
        {
            "no_leader"
        }
        None => "healthy",
    }
}

/// Whether a member voted for the leader of the current term. `None` if it has been restarted
/// since, or was not asked.
fn voted_for_leader(polled: &PolledMember, leader: Option<&PolledMember>) -> Option<bool> {
    let leader = leader?;
    let term = leader.fresh_response()?.node.term;
    if leader.id == polled.id {
        return Some(true);
    }

    let ballot = polled
        .latest
        .as_ref()?
        .ballot
        .filter(|ballot| ballot.term == term)?;
    Some(ballot.granted && ballot.candidate == leader.id)
}

/// Requests per second between two responses of a member; `None` if it was restarted in between.
fn load_between(current: &StateResponse, previous: &StateResponse) -> Option<Load> {
    let elapsed_ms = current
        .node
        .uptime_ms
        .checked_sub(previous.node.uptime_ms)?;
    if elapsed_ms == 0 {
        return None;
    }

    // `writes` and `reads` are latency histograms, with a request count for each bucket.
    let bucket_deltas = |current: &[u64], previous: &[u64]| -> Vec<u64> {
        let previous = previous.iter().copied().chain(std::iter::repeat(0));
        current
            .iter()
            .zip(previous)
            .map(|(current, previous)| current.saturating_sub(previous))
            .collect()
    };
    let writes = bucket_deltas(&current.writes, &previous.writes);
    let reads = bucket_deltas(&current.reads, &previous.reads);

    let per_s = |counts: &[u64]| counts.iter().sum::<u64>() as f64 * 1000.0 / elapsed_ms as f64;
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
fn describe_next_action(report: &AutopilotReport, next: &PlannedChange) -> String {
    let replacement_id = next.by.as_ref();
    let replacement = report
        .members
        .iter()
        .find(|member| Some(&member.id) == replacement_id);
    next.in_words(replacement.map(|member| &*member.name))
}

/// The events of all members, each of them once.
fn merge_timelines(results: &PollResults, report: Option<&AutopilotReport>) -> Vec<Event> {
    let responses = results
        .members
        .iter()
        .filter_map(|polled| polled.latest.as_ref());
    let decisions = report
        .into_iter()
        .flat_map(|report| report.decisions.iter().map(decision_event));
    let mut events: Vec<Event> = responses
        .flat_map(|response| response.events.iter().cloned())
        .chain(decisions)
        .collect();

    events.sort_by(|a, b| (&a.text, a.at_unix_ms).cmp(&(&b.text, b.at_unix_ms)));
    events.dedup_by(|later, first| {
        later.text == first.text
            && later.at_unix_ms.abs_diff(first.at_unix_ms) < DUPLICATE_EVENT_WINDOW_MS
    });

    events.sort_by_key(|event| Reverse(event.at_unix_ms));
    events.truncate(EVENTS_MAX);
    events
}

fn decision_event(decision: &DecisionReport) -> Event {
    let names = decision.members.join(", ");
    let description = match (decision.action.as_str(), decision.members.as_slice()) {
        ("replace", [removed, replacement]) => {
            format!("Autopilot replaces {removed} with {replacement}")
        }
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
            Some(error) => format!("{description}; this may have failed: {error}"),
            None => description,
        },
    }
}

#[cfg(test)]
mod tests;
