//! Tests how the states polled from all members are merged into one status of the cluster. An
//! `AutopilotReport` is the leader's view of their health.

use std::collections::BTreeMap;

use kv_proto::{cluster::Log, internals::NodeReport};

use super::*;
use crate::{
    cluster::membership::report::{MemberReport, Role},
    telemetry::instruments::LastVote,
};

/// The indexes of the members in `three_voters`.
const N1: usize = 0;
const N2_LEADER: usize = 1;
const N3: usize = 2;

fn merge(results: &PollResults) -> Cluster {
    super::merge(results).cluster
}

fn event(at_unix_ms: u64, text: &str) -> Event {
    Event {
        at_unix_ms,
        kind: "health".to_owned(),
        text: text.to_owned(),
        member: None,
    }
}

fn polled_member(id: u64, last_index: u64) -> PolledMember {
    PolledMember {
        id,
        name: format!("n{id}"),
        is_voter: true,
        latest: Some(StateResponse {
            node: NodeReport {
                term: 5,
                uptime_ms: 11_000,
                log: Log {
                    last: last_index,
                    ..Log::default()
                },
                ..NodeReport::default()
            },
            ..StateResponse::default()
        }),
        ..PolledMember::default()
    }
}

fn member_report(id: u64, role: Role, health: MemberHealth) -> MemberReport {
    MemberReport {
        id: format!("{id:x}"),
        name: format!("n{id}"),
        zone: String::new(),
        role,
        health,
        is_stalled: false,
        is_forked: false,
        // For how long the leader has seen the member responding, silent or stalled.
        for_ms: 34_000,
        next: None,
    }
}

/// n2 leads three voters; n3 was last heard some time ago.
fn three_voters() -> PollResults {
    let mut members = vec![
        polled_member(1, 90),
        polled_member(2, 100),
        polled_member(3, 50),
    ];
    // `age` is the time since the member's latest response.
    members[N3].age = Duration::from_secs(60);
    let leader = members[N2_LEADER].latest.as_mut().unwrap();
    leader.round_trips_us = BTreeMap::from([(1, 210)]);
    leader.report = Some(AutopilotReport {
        cluster_id: "c".to_owned(),
        leader: "2".to_owned(),
        term: 5,
        healthy: false,
        failure_tolerance: 0,
        min_voters: 3,
        max_voters: 5,
        reap_after_ms: 600_000,
        members: vec![
            member_report(1, Role::Voter, MemberHealth::Healthy),
            member_report(2, Role::Leader, MemberHealth::Healthy),
            member_report(3, Role::Voter, MemberHealth::Silent),
        ],
        decisions: Vec::new(),
    });

    PollResults {
        cluster_id: 12,
        local_id: 1,
        at_unix_ms: 1_000_000,
        members,
        ..PollResults::default()
    }
}

#[test]
fn member_health_comes_from_the_leader_report() {
    let merged = merge(&three_voters());

    assert_eq!((merged.leader.as_deref(), merged.term), (Some("2"), 5));
    assert_eq!(
        merged.summary,
        "Reads and writes work. 2 of 3 voters respond: cannot lose another node"
    );

    let [n1, n2, n3] = &merged.members[..] else {
        panic!()
    };
    assert_eq!(
        (&*n1.role, &*n1.health, n1.lag, n1.round_trip_us),
        ("voter", "healthy", Some(10), Some(210))
    );
    assert_eq!((&*n2.role, n2.lag), ("leader", Some(0)));
    // The leader has counted for 34 s, but this member remembers a longer silence.
    assert_eq!(
        (
            &*n3.health,
            n3.silent_for_ms,
            n3.silent_for_at_least,
            n3.lag
        ),
        ("silent", Some(60_000), false, None)
    );

    let texts: Vec<&str> = merged
        .problems
        .iter()
        .map(|problem| &*problem.text)
        .collect();
    assert_eq!(texts, ["n3 has not responded for 60 s"]);
    assert_eq!(merged.problems[0].unreachable, ["3"]);
}

#[test]
fn stalled_member_is_reported_and_leader_is_still_shown() {
    for (stalled, summary, severity) in [
        (
            &[N3][..],
            "Reads and writes work. 2 of 3 voters make progress: cannot lose another node",
            "warning",
        ),
        (
            &[N1, N3],
            "Writes fail. 1 of 3 voters makes progress: nothing can be written",
            "error",
        ),
    ] {
        let mut results = three_voters();
        results.members[N3].age = Duration::ZERO;
        let leader = results.members[N2_LEADER].latest.as_mut().unwrap();
        let report = leader.report.as_mut().unwrap();
        report.failure_tolerance = 1 - stalled.len() as i64;
        for &index in stalled {
            report.members[index].health = MemberHealth::CatchingUp;
            report.members[index].is_stalled = true;
        }

        let merged = merge(&results);
        assert_eq!(
            (merged.leader.as_deref(), &*merged.summary),
            (Some("2"), summary)
        );
        assert_eq!(merged.members[2].health, "stalled");
        let problem = merged.problems.last().unwrap();
        let text = "n3 responds, but has not stored new entries for 34 s";
        assert_eq!((&*problem.severity, &*problem.text), (severity, text));
    }
}

#[test]
fn summary_states_the_failure_tolerance() {
    // `+` is healthy, `-` does not respond, `~` is catching up, `l` is a learner.
    for (members, expected) in [
        ("+", "1 voter: without it, nothing works"),
        ("++", "2 voters: cannot lose a node"),
        ("+++", "3 voters: can lose 1 node"),
        ("++~", "3 voters: can lose 1 node once n3 has caught up"),
        ("++-", "2 of 3 voters respond: cannot lose another node"),
        ("++-l", "2 of 3 voters respond: cannot lose another voter"),
        ("+++++", "5 voters: can lose 2 nodes"),
        ("++++-", "4 of 5 voters respond: can lose 1 more node"),
    ] {
        let statuses = members.chars().enumerate().map(|(index, state)| Member {
            name: format!("n{}", index + 1),
            role: if state == 'l' { "learner" } else { "voter" }.to_owned(),
            health: match state {
                '-' => "silent",
                '~' => "catching_up",
                _ => "healthy",
            }
            .to_owned(),
            ..Member::default()
        });
        let voters = members.replace('l', "").len();
        let responding = voters - members.matches('-').count();
        let cluster = Cluster {
            leader: Some("1".to_owned()),
            voters,
            failure_tolerance: Some(responding as i64 - (voters as i64 / 2 + 1)),
            members: statuses.collect(),
            ..Cluster::default()
        };

        assert_eq!(
            problems::describe_tolerance(&cluster),
            expected,
            "{members}"
        );
    }
}

#[test]
fn time_without_polls_is_not_silence() {
    let mut results = three_voters();
    results.members[N3].unpolled = Duration::from_secs(55);

    // Only the last 5 s of the 60 s since its response count, and the leader has seen more.
    let problems = merge(&results).problems;
    assert_eq!(problems[0].text, "n3 has not responded for at least 34 s");
}

/// A leader that was elected after a member had died does not know when that was.
#[test]
fn silence_of_unknown_length_is_shown_as_lower_bound() {
    let mut results = three_voters();
    results.members[N3].latest = None;
    results.members[N3].age = Duration::from_secs(2);

    let merged = merge(&results);
    let n3 = &merged.members[N3];
    assert_eq!(
        (n3.silent_for_ms, n3.silent_for_at_least),
        (Some(34_000), true)
    );
    assert_eq!(
        merged.problems[0].text,
        "n3 has not responded for at least 34 s"
    );

    // The duration is known if an earlier leader has recorded the outage.
    results.members[N1].latest.as_mut().unwrap().events = vec![Event {
        kind: "outage".to_owned(),
        member: Some("3".to_owned()),
        ..event(results.at_unix_ms - 89_000, "n3 stopped responding")
    }];
    let problems = merge(&results).problems;
    assert_eq!(problems[0].text, "n3 has not responded for at least 89 s");

    // Without a leader, the reporting member at least knows for how long it has been asking.
    results.members[N2_LEADER].latest = None;
    results.members[N2_LEADER].age = Duration::from_secs(2);
    let silences: Vec<_> = merge(&results)
        .members
        .iter()
        .map(|member| member.silent_for_ms)
        .collect();
    assert_eq!(silences, [None, Some(2_000), Some(89_000)]);
}

#[test]
fn a_removed_member_no_longer_adds_to_the_failure_tolerance() {
    let mut results = three_voters();
    let report = results.members[N2_LEADER]
        .latest
        .as_mut()
        .unwrap()
        .report
        .as_mut()
        .unwrap();
    report.failure_tolerance = 1;
    report.members[N3].health = MemberHealth::Healthy;
    results.members.pop();

    assert_eq!(
        merge(&results).summary,
        "Reads and writes work. 2 voters: cannot lose a node"
    );
}

/// After an election, the latest report may still be that of the old leader.
#[test]
fn a_leader_is_shown_with_its_own_term() {
    let mut results = three_voters();
    results.members[N1].latest.as_mut().unwrap().node.term = 6;
    let merged = merge(&results);
    assert_eq!((merged.leader.as_deref(), merged.term), (Some("2"), 5));
}

#[test]
fn member_in_a_minority_reports_no_leader() {
    let mut results = three_voters();
    results.members[N2_LEADER].age = Duration::from_secs(9);

    let merged = merge(&results);
    assert_eq!((merged.leader, merged.failure_tolerance), (None, None));
    assert_eq!(
        merged.summary,
        "Reads and writes fail, as seen from n1. No leader: 1 of 3 voters responds, but 2 are needed"
    );
    assert_eq!(
        (&*merged.problems[0].severity, merged.problems.len()),
        ("error", 1)
    );
    assert_eq!(merged.problems[0].unreachable, ["2", "3"]);

    let health: Vec<&str> = merged
        .members
        .iter()
        .map(|member| &*member.health)
        .collect();
    assert_eq!(health, ["no_leader", "silent", "silent"]);
    // Old figures are marked as old, not hidden.
    assert_eq!(merged.members[1].age_ms, Some(9_000));
    assert!(merged.members[1].node.is_some());
}

#[test]
fn leader_without_quorum_is_not_shown() {
    let mut results = three_voters();
    let response = results.members[N2_LEADER].latest.as_mut().unwrap();
    response.report.as_mut().unwrap().failure_tolerance = -1;
    assert_eq!(merge(&results).leader, None);
}

/// The ID of the leader that a member names in its response, if it responds and knows a leader.
type ReportedLeader = Option<Option<&'static str>>;
const NO_RESPONSE: ReportedLeader = None;
const LEADERLESS: ReportedLeader = Some(None);

fn following(leader_id: &'static str) -> ReportedLeader {
    Some(Some(leader_id))
}

/// Three voters and a learner, which is the last member and the one that reports.
fn with_reported_leaders(leaders: [ReportedLeader; 4]) -> PollResults {
    let members = (1..).zip(leaders).map(|(id, reported_leader)| {
        let mut member = polled_member(id, 100);
        member.is_voter = id != 4;
        match reported_leader {
            Some(leader) => member.latest.as_mut().unwrap().node.leader = leader.map(str::to_owned),
            None => member.age = Duration::from_secs(9),
        }
        member
    });

    PollResults {
        local_id: 4,
        members: members.collect(),
        ..PollResults::default()
    }
}

/// A learner hears the heartbeats of a leader that has lost its quorum.
#[test]
fn a_learner_does_not_decide_who_leads() {
    let merged = merge(&with_reported_leaders([
        NO_RESPONSE,
        NO_RESPONSE,
        LEADERLESS,
        following("3"),
    ]));
    assert_eq!(merged.leader, None);
    assert_eq!(
        merged.summary,
        "Reads and writes fail, as seen from n4. No leader: 1 of 3 voters responds, but 2 are needed"
    );
    assert_eq!(merged.problems[0].severity, "error");
    let roles: Vec<&str> = merged.members.iter().map(|member| &*member.role).collect();
    assert_eq!(roles, ["voter", "voter", "voter", "learner"]);
}

#[test]
fn paused_leader_is_shown_while_a_majority_follows_it() {
    let leader = |reported_leader| merge(&with_reported_leaders(reported_leader)).leader;
    let follows = following("1");

    assert_eq!(
        leader([NO_RESPONSE, follows, LEADERLESS, follows]).as_deref(),
        Some("1")
    );
    assert_eq!(leader([NO_RESPONSE, LEADERLESS, LEADERLESS, follows]), None);
    // The other voter's view is unknown.
    assert_eq!(
        leader([NO_RESPONSE, NO_RESPONSE, LEADERLESS, follows]),
        None
    );
}

#[test]
fn late_heartbeats_do_not_hide_a_leader_that_a_majority_follows() {
    let leader = |reported_leader| {
        let mut report = three_voters()
            .members
            .remove(N2_LEADER)
            .latest
            .unwrap()
            .report
            .unwrap();
        report.failure_tolerance = -1;
        let mut results = with_reported_leaders(reported_leader);
        results.members[N2_LEADER].latest.as_mut().unwrap().report = Some(report);
        merge(&results).leader
    };

    let follows = following("2");
    assert_eq!(leader([follows; 4]).as_deref(), Some("2"));
    assert_eq!(leader([NO_RESPONSE, follows, NO_RESPONSE, follows]), None);
    assert_eq!(leader([follows, LEADERLESS, follows, follows]), None);
}

/// The leader reaches a quorum, but not the member that reports.
#[test]
fn leader_is_inferred_from_other_voters_in_asymmetric_partition() {
    let mut results =
        with_reported_leaders([LEADERLESS, NO_RESPONSE, following("2"), following("2")]);
    results.local_id = 1;

    let merged = merge(&results);
    assert_eq!(merged.leader.as_deref(), Some("2"));
    assert_eq!(
        merged.summary,
        "Reads and writes may fail. 3 voters: no report from the leader"
    );
    let health: Vec<&str> = merged
        .members
        .iter()
        .map(|member| &*member.health)
        .collect();
    assert_eq!(health, ["no_leader", "silent", "healthy", "healthy"]);
}

#[test]
fn members_of_an_older_release_are_not_silent() {
    let mut results = three_voters();
    let old = &mut results.members[N1];
    old.latest = None;
    old.runs_older_release = true;
    results.members[N2_LEADER].latest.as_mut().unwrap().report = None;
    results.members[N2_LEADER]
        .latest
        .as_mut()
        .unwrap()
        .node
        .leader = Some("2".to_owned());
    results.local_id = 2;

    let merged = merge(&results);
    assert_eq!(
        (&*merged.members[0].health, merged.leader.as_deref()),
        ("healthy", Some("2"))
    );
    // Without a report from the leader, no member is reported as lost.
    assert!(merged.problems.is_empty(), "{:?}", merged.problems);
}

#[test]
fn an_alarm_is_shown_even_if_its_member_is_gone() {
    let mut results = three_voters();
    results.alarms = vec![Alarm {
        member: "9".to_owned(),
        kind: "CORRUPT".to_owned(),
    }];

    let problem = &merge(&results).problems[0];
    assert_eq!(problem.command.as_deref(), Some("quorate alarm disarm"));
}

#[test]
fn urgent_problems_come_with_a_command_if_one_helps() {
    let mut results = three_voters();
    results.alarms = vec![Alarm {
        member: "1".to_owned(),
        kind: "NOSPACE".to_owned(),
    }];
    let node = &mut results.members[N1].latest.as_mut().unwrap().node;
    node.free_bytes = Some(5 << 20);
    node.revision = 70;
    node.db_bytes = 1 << 30;
    let checks = [
        "log: the disk has been full for 9 s",
        // Only an effect of the full disk.
        "caught_up: 5000 entries behind",
        "stopping: the node is stopping",
    ];
    node.failing = checks.map(str::to_owned).to_vec();

    let merged = merge(&results);
    let actual: Vec<_> = merged
        .problems
        .iter()
        .filter(|problem| problem.severity == "error")
        .map(|problem| {
            (
                &*problem.text,
                problem.command.as_deref().unwrap_or_default(),
            )
        })
        .collect();

    assert_eq!(
        actual,
        [
            (
                "The disk of n1 is nearly full: 5 MiB left. Writes are rejected.",
                "quorate compact 70 && quorate defrag --cluster"
            ),
            ("n1 is not ready: the disk has been full for 9 s", ""),
            (
                "n1 is not ready: the node is stopping",
                "systemctl restart quorate-node"
            ),
        ]
    );
}

#[test]
fn a_full_quota_needs_no_defragmentation() {
    let mut results = three_voters();
    results.alarms = vec![Alarm {
        member: "1".to_owned(),
        kind: "NOSPACE".to_owned(),
    }];
    let node = &mut results.members[N1].latest.as_mut().unwrap().node;
    node.free_bytes = Some(5 << 30);
    node.revision = 70;

    let problem = &merge(&results).problems[0];
    assert_eq!(problem.command.as_deref(), Some("quorate compact 70"));
}

#[test]
fn the_summary_begins_with_rejected_writes() {
    let with_alarm = |kind: &str| {
        let mut results = three_voters();
        results.alarms = vec![Alarm {
            member: "1".to_owned(),
            kind: kind.to_owned(),
        }];
        results
    };
    let with_failing_check = |index: usize, check: &str| {
        let mut results = three_voters();
        results.members[index].latest.as_mut().unwrap().node.failing = vec![check.to_owned()];
        results
    };

    let disk_full = "log: the disk has been full for 9 s";
    for (case, results, expected) in [
        (
            "no space",
            with_alarm("NOSPACE"),
            "Writes are rejected: the alarm NOSPACE is active. 2 of 3 voters respond",
        ),
        (
            "corrupt",
            with_alarm("CORRUPT"),
            "Writes are rejected: the alarm CORRUPT is active. ",
        ),
        (
            "standby",
            with_failing_check(N1, "standby: not promoted"),
            "Reads and writes are rejected. ",
        ),
        (
            "the leader's disk",
            with_failing_check(N2_LEADER, disk_full),
            "Writes are rejected: the leader's disk is full. ",
        ),
        (
            "the disk of a member that is down",
            with_failing_check(N3, disk_full),
            "Reads and writes work. ",
        ),
    ] {
        let summary = merge(&results).summary;
        assert!(summary.starts_with(expected), "{case}: {summary}");
        if summary.starts_with("Writes are rejected") {
            assert!(!summary.contains(" lose "), "{case}: {summary}");
        }
    }
}

#[test]
fn a_damaged_store_is_a_problem() {
    let mut results = three_voters();
    results.members[N2_LEADER]
        .latest
        .as_mut()
        .unwrap()
        .node
        .failing = vec!["damage: a wrong checksum".to_owned()];

    let merged = merge(&results);
    assert_eq!(merged.members[1].health, "impaired");
    let problem = &merged.problems[0];
    assert_eq!(problem.severity, "error");
    assert!(
        problem
            .text
            .starts_with("The store of n2 is damaged: a wrong checksum."),
        "{problem:?}"
    );
}

#[test]
fn failing_backups_are_a_problem() {
    let mut results = three_voters();
    results.members[N2_LEADER]
        .latest
        .as_mut()
        .unwrap()
        .node
        .backup_failure = Some("no space left".to_owned());

    let problem = &merge(&results).problems[0];
    assert_eq!(
        problem.text,
        "n2 cannot save scheduled backups: no space left"
    );
}

#[test]
fn only_votes_of_the_current_term_are_shown() {
    let mut results = three_voters();
    let granted_vote = |term, candidate| {
        Some(LastVote {
            term,
            candidate,
            granted: true,
        })
    };
    let votes = |results: &PollResults| -> Vec<Option<bool>> {
        merge(results)
            .members
            .iter()
            .map(|member| member.voted_for_leader)
            .collect()
    };

    results.members[N1].latest.as_mut().unwrap().ballot = granted_vote(5, 2);
    results.members[N3].latest.as_mut().unwrap().ballot = granted_vote(4, 2);
    assert_eq!(votes(&results), [Some(true), Some(true), None]);

    results.members[N1].latest.as_mut().unwrap().ballot = granted_vote(5, 3);
    assert_eq!(votes(&results)[0], Some(false));
}

#[test]
fn an_event_that_several_members_noticed_is_shown_once() {
    let mut results = three_voters();
    let elected = "n2 was elected leader (term 5)";
    let events = [
        vec![event(7_000, elected), event(9_000, "n4 joined")],
        vec![event(6_900, elected), event(70_000, "n3 does not respond")],
        vec![event(1_000, "n3 does not respond")],
    ];
    for (member, events) in results.members.iter_mut().zip(events) {
        member.latest.as_mut().unwrap().events = events;
    }

    let timeline = merge(&results).timeline;
    let actual: Vec<(u64, &str)> = timeline
        .iter()
        .map(|event| (event.at_unix_ms, &*event.text))
        .collect();
    assert_eq!(
        actual,
        [
            (70_000, "n3 does not respond"),
            (9_000, "n4 joined"),
            (6_900, elected),
            (1_000, "n3 does not respond")
        ]
    );
}

#[test]
fn load_is_counted_between_two_responses() {
    let mut results = three_voters();
    let member = &mut results.members[N1];
    let mut before = member.latest.clone().unwrap();
    before.node.uptime_ms = 9_000;
    // Histograms: the number of writes in each latency bucket.
    before.writes = vec![0, 10];
    member.latest.as_mut().unwrap().writes = vec![0, 10, 0, 0, 8];
    member.previous = Some(before);

    let load = merge(&results).members[N1].load.unwrap();
    assert_eq!((load.writes_per_s, load.reads_per_s), (4.0, 0.0));
    assert_eq!((load.write_p50_us, load.read_p50_us), (Some(5), None));

    // The member has restarted between the two responses.
    results.members[N1]
        .previous
        .as_mut()
        .unwrap()
        .node
        .uptime_ms = 12_000;
    assert_eq!(merge(&results).members[0].load, None);
}
