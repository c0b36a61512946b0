use std::collections::BTreeMap;

use kv_proto::cluster::{Log, Node as NodeReport};

use super::*;
use crate::{
    cluster::membership::report::{MemberReport, Role},
    telemetry::instruments::LastVote,
};

fn merge(gathered: &Gathered) -> Cluster {
    super::merge(gathered).cluster
}

fn event(at_unix_ms: u64, text: &str) -> Event {
    Event {
        at_unix_ms,
        kind: "health".to_owned(),
        text: text.to_owned(),
        member: None,
    }
}

fn known(id: u64, last: u64) -> Known {
    Known {
        id,
        name: format!("n{id}"),
        votes: true,
        latest: Some(StateResponse {
            node: NodeReport {
                term: 5,
                uptime_ms: 11_000,
                log: Log {
                    last,
                    ..Log::default()
                },
                ..NodeReport::default()
            },
            ..StateResponse::default()
        }),
        ..Known::default()
    }
}

fn seen(id: u64, role: Role, health: MemberHealth) -> MemberReport {
    MemberReport {
        id: format!("{id:x}"),
        name: format!("n{id}"),
        zone: String::new(),
        role,
        health,
        is_stalled: false,
        is_forked: false,
        for_ms: 34_000,
        next: None,
    }
}

/// n2 leads three voters; n3 was last heard some time ago.
fn cluster() -> Gathered {
    let mut members = vec![known(1, 90), known(2, 100), known(3, 50)];
    members[2].age = Duration::from_secs(60);
    let leader = members[1].latest.as_mut().unwrap();
    leader.round_trips_us = BTreeMap::from([(1, 210)]);
    leader.report = Some(Report {
        cluster_id: "c".to_owned(),
        leader: "2".to_owned(),
        term: 5,
        healthy: false,
        failure_tolerance: 0,
        min_voters: 3,
        max_voters: 5,
        reap_after_ms: 600_000,
        members: vec![
            seen(1, Role::Voter, MemberHealth::Healthy),
            seen(2, Role::Leader, MemberHealth::Healthy),
            seen(3, Role::Voter, MemberHealth::Silent),
        ],
        decisions: Vec::new(),
    });
    Gathered {
        cluster_id: 12,
        own: 1,
        at_unix_ms: 1_000_000,
        members,
        ..Gathered::default()
    }
}

#[test]
fn the_leader_says_how_the_members_are() {
    let merged = merge(&cluster());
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
fn a_stalled_member_is_a_problem_but_leaves_the_leader_in_office() {
    for (stalled, summary, severity) in [
        (
            &[2][..],
            "Reads and writes work. 2 of 3 voters make progress: cannot lose another node",
            "warning",
        ),
        (
            &[0, 2],
            "Writes fail. 1 of 3 voters makes progress: nothing can be written",
            "error",
        ),
    ] {
        let mut gathered = cluster();
        gathered.members[2].age = Duration::ZERO;
        let leader = gathered.members[1].latest.as_mut().unwrap();
        let report = leader.report.as_mut().unwrap();
        report.failure_tolerance = 1 - stalled.len() as i64;
        for &at in stalled {
            report.members[at].health = MemberHealth::CatchingUp;
            report.members[at].is_stalled = true;
        }
        let merged = merge(&gathered);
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
fn the_summary_says_what_the_cluster_can_lose() {
    // `-` does not respond, `~` is catching up, `l` is a learner.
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
        let member = |(at, state): (usize, char)| Member {
            name: format!("n{}", at + 1),
            role: if state == 'l' { "learner" } else { "voter" }.to_owned(),
            health: match state {
                '-' => "silent",
                '~' => "catching_up",
                _ => "healthy",
            }
            .to_owned(),
            ..Member::default()
        };
        let voters = members.replace('l', "").len();
        let responding = voters - members.matches('-').count();
        let cluster = Cluster {
            leader: Some("1".to_owned()),
            voters,
            failure_tolerance: Some(responding as i64 - (voters as i64 / 2 + 1)),
            members: members.chars().enumerate().map(member).collect(),
            ..Cluster::default()
        };
        assert_eq!(problems::summary(&cluster), expected, "{members}");
    }
}

/// A leader that was elected after a member had died does not know when that was.
#[test]
fn a_silence_of_unknown_length_is_a_minimum() {
    let mut gathered = cluster();
    gathered.members[2].latest = None;
    gathered.members[2].age = Duration::from_secs(2);
    let merged = merge(&gathered);
    let n3 = &merged.members[2];
    assert_eq!(
        (n3.silent_for_ms, n3.silent_for_at_least),
        (Some(34_000), true)
    );
    assert_eq!(
        merged.problems[0].text,
        "n3 has not responded for at least 34 s"
    );

    // The duration is known if an earlier leader has recorded the outage.
    gathered.members[0].latest.as_mut().unwrap().events = vec![Event {
        kind: "outage".to_owned(),
        member: Some("3".to_owned()),
        ..event(gathered.at_unix_ms - 89_000, "n3 stopped responding")
    }];
    let problems = merge(&gathered).problems;
    assert_eq!(problems[0].text, "n3 has not responded for at least 89 s");

    // Without a leader, the reporting member at least knows for how long it has been asking.
    gathered.members[1].latest = None;
    gathered.members[1].age = Duration::from_secs(2);
    let silences: Vec<_> = merge(&gathered)
        .members
        .iter()
        .map(|member| member.silent_for_ms)
        .collect();
    assert_eq!(silences, [None, Some(2_000), Some(89_000)]);
}

#[test]
fn a_removed_member_no_longer_adds_to_the_failure_tolerance() {
    let mut gathered = cluster();
    let report = gathered.members[1]
        .latest
        .as_mut()
        .unwrap()
        .report
        .as_mut()
        .unwrap();
    report.failure_tolerance = 1;
    report.members[2].health = MemberHealth::Healthy;
    gathered.members.pop();
    assert_eq!(
        merge(&gathered).summary,
        "Reads and writes work. 2 voters: cannot lose a node"
    );
}

/// After an election, the latest report may still be that of the old leader.
#[test]
fn a_leader_is_shown_with_its_own_term() {
    let mut gathered = cluster();
    gathered.members[0].latest.as_mut().unwrap().node.term = 6;
    let merged = merge(&gathered);
    assert_eq!((merged.leader.as_deref(), merged.term), (Some("2"), 5));
}

#[test]
fn a_member_in_a_minority_says_so() {
    let mut gathered = cluster();
    gathered.members[1].age = Duration::from_secs(9);
    let merged = merge(&gathered);
    assert_eq!((merged.leader, merged.failure_tolerance), (None, None));
    assert_eq!(
        merged.summary,
        "Reads and writes fail. No leader: 1 of 3 voters responds, but 2 are needed"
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
fn a_leader_without_a_quorum_does_not_count() {
    let mut gathered = cluster();
    let answer = gathered.members[1].latest.as_mut().unwrap();
    answer.report.as_mut().unwrap().failure_tolerance = -1;
    assert_eq!(merge(&gathered).leader, None);
}

/// Three voters and a learner, each with the leader that it names, or `None` if it does not
/// respond. The last one reports.
fn naming(leaders: [Option<Option<&str>>; 4]) -> Gathered {
    let member = |(id, named): (u64, Option<Option<&str>>)| {
        let mut member = known(id, 100);
        member.votes = id != 4;
        match named {
            Some(leader) => member.latest.as_mut().unwrap().node.leader = leader.map(str::to_owned),
            None => member.age = Duration::from_secs(9),
        }
        member
    };
    Gathered {
        own: 4,
        members: (1..).zip(leaders).map(member).collect(),
        ..Gathered::default()
    }
}

/// A learner hears the heartbeats of a leader that has lost its quorum.
#[test]
fn a_learner_does_not_decide_who_leads() {
    let merged = merge(&naming([None, None, Some(None), Some(Some("3"))]));
    assert_eq!(merged.leader, None);
    assert_eq!(
        merged.summary,
        "Reads and writes fail. No leader: 1 of 3 voters responds, but 2 are needed"
    );
    assert_eq!(merged.problems[0].severity, "error");
    let roles: Vec<&str> = merged.members.iter().map(|member| &*member.role).collect();
    assert_eq!(roles, ["voter", "voter", "voter", "learner"]);
}

#[test]
fn a_paused_leader_leads_until_a_majority_has_given_it_up() {
    let leader = |named| merge(&naming(named)).leader;
    let follows = Some(Some("1"));
    let waits = Some(None);
    assert_eq!(
        leader([None, follows, waits, follows]).as_deref(),
        Some("1")
    );
    assert_eq!(leader([None, waits, waits, follows]), None);
    // The other voter's view is unknown.
    assert_eq!(leader([None, None, waits, follows]), None);
}

#[test]
fn late_heartbeats_do_not_hide_a_leader_that_a_majority_follows() {
    let leader = |named| {
        let mut report = cluster().members.remove(1).latest.unwrap().report.unwrap();
        report.failure_tolerance = -1;
        let mut gathered = naming(named);
        gathered.members[1].latest.as_mut().unwrap().report = Some(report);
        merge(&gathered).leader
    };
    let follows = Some(Some("2"));
    assert_eq!(leader([follows; 4]).as_deref(), Some("2"));
    assert_eq!(leader([None, follows, None, follows]), None);
    assert_eq!(leader([follows, Some(None), follows, follows]), None);
}

/// The leader reaches a quorum, but not the member that reports.
#[test]
fn in_an_asymmetric_partition_the_other_voters_say_who_leads() {
    let mut gathered = naming([Some(None), None, Some(Some("2")), Some(Some("2"))]);
    gathered.own = 1;
    let merged = merge(&gathered);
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
    let mut gathered = cluster();
    let old = &mut gathered.members[0];
    old.latest = None;
    old.is_older = true;
    gathered.members[1].latest.as_mut().unwrap().report = None;
    gathered.members[1].latest.as_mut().unwrap().node.leader = Some("2".to_owned());
    gathered.own = 2;
    let merged = merge(&gathered);
    assert_eq!(
        (&*merged.members[0].health, merged.leader.as_deref()),
        ("healthy", Some("2"))
    );
    // Without the leader's word, no member is called lost.
    assert!(merged.problems.is_empty(), "{:?}", merged.problems);
}

#[test]
fn an_alarm_is_shown_even_if_its_member_is_gone() {
    let mut gathered = cluster();
    gathered.alarms = vec![Alarm {
        member: "9".to_owned(),
        kind: "CORRUPT".to_owned(),
    }];
    let problem = &merge(&gathered).problems[0];
    assert_eq!(problem.command.as_deref(), Some("quorate alarm disarm"));
}

#[test]
fn urgent_problems_come_with_a_command_if_one_helps() {
    let mut gathered = cluster();
    gathered.alarms = vec![Alarm {
        member: "1".to_owned(),
        kind: "NOSPACE".to_owned(),
    }];
    let node = &mut gathered.members[0].latest.as_mut().unwrap().node;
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
    let merged = merge(&gathered);
    let shown: Vec<_> = merged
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
        shown,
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
    let mut gathered = cluster();
    gathered.alarms = vec![Alarm {
        member: "1".to_owned(),
        kind: "NOSPACE".to_owned(),
    }];
    let node = &mut gathered.members[0].latest.as_mut().unwrap().node;
    node.free_bytes = Some(5 << 30);
    node.revision = 70;
    let problem = &merge(&gathered).problems[0];
    assert_eq!(problem.command.as_deref(), Some("quorate compact 70"));
}

#[test]
fn the_summary_begins_with_rejected_writes() {
    let alarm = |kind: &str| {
        let mut gathered = cluster();
        gathered.alarms = vec![Alarm {
            member: "1".to_owned(),
            kind: kind.to_owned(),
        }];
        gathered
    };
    let failing = |at: usize, check: &str| {
        let mut gathered = cluster();
        gathered.members[at].latest.as_mut().unwrap().node.failing = vec![check.to_owned()];
        gathered
    };
    let full = "log: the disk has been full for 9 s";
    for (case, gathered, expected) in [
        ("no space", alarm("NOSPACE"), "Writes are rejected. "),
        ("corrupt", alarm("CORRUPT"), "Writes are rejected. "),
        (
            "standby",
            failing(0, "standby: not promoted"),
            "Reads and writes are rejected. ",
        ),
        (
            "the leader's disk",
            failing(1, full),
            "Writes are rejected. ",
        ),
        (
            "the disk of a member that is down",
            failing(2, full),
            "Reads and writes work. ",
        ),
    ] {
        let summary = merge(&gathered).summary;
        assert!(summary.starts_with(expected), "{case}: {summary}");
    }
}

#[test]
fn a_damaged_store_is_a_problem() {
    let mut gathered = cluster();
    gathered.members[1].latest.as_mut().unwrap().node.failing =
        vec!["damage: a wrong checksum".to_owned()];
    let merged = merge(&gathered);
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
    let mut gathered = cluster();
    gathered.members[1]
        .latest
        .as_mut()
        .unwrap()
        .node
        .backup_failure = Some("no space left".to_owned());
    let problem = &merge(&gathered).problems[0];
    assert_eq!(
        problem.text,
        "n2 cannot save scheduled backups: no space left"
    );
}

#[test]
fn votes_of_the_last_election() {
    let mut gathered = cluster();
    let ballot = |term, candidate, granted| {
        Some(LastVote {
            term,
            candidate,
            granted,
        })
    };
    let votes = |gathered: &Gathered| -> Vec<Option<bool>> {
        merge(gathered)
            .members
            .iter()
            .map(|member| member.voted_for_leader)
            .collect()
    };
    gathered.members[0].latest.as_mut().unwrap().ballot = ballot(5, 2, true);
    gathered.members[2].latest.as_mut().unwrap().ballot = ballot(4, 2, true);
    assert_eq!(votes(&gathered), [Some(true), Some(true), None]);
    gathered.members[0].latest.as_mut().unwrap().ballot = ballot(5, 3, true);
    assert_eq!(votes(&gathered)[0], Some(false));
}

#[test]
fn an_event_that_several_members_noticed_is_shown_once() {
    let mut gathered = cluster();
    let elected = "n2 was elected leader (term 5)";
    let events = [
        vec![event(7_000, elected), event(9_000, "n4 joined")],
        vec![event(6_900, elected), event(70_000, "n3 does not respond")],
        vec![event(1_000, "n3 does not respond")],
    ];
    for (member, events) in gathered.members.iter_mut().zip(events) {
        member.latest.as_mut().unwrap().events = events;
    }
    let timeline = merge(&gathered).timeline;
    let shown: Vec<(u64, &str)> = timeline
        .iter()
        .map(|event| (event.at_unix_ms, &*event.text))
        .collect();
    assert_eq!(
        shown,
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
    let mut gathered = cluster();
    let member = &mut gathered.members[0];
    let mut before = member.latest.clone().unwrap();
    before.node.uptime_ms = 9_000;
    before.writes = vec![0, 10];
    member.latest.as_mut().unwrap().writes = vec![0, 10, 0, 0, 8];
    member.before = Some(before);
    let load = merge(&gathered).members[0].load.unwrap();
    assert_eq!((load.writes_per_s, load.reads_per_s), (4.0, 0.0));
    assert_eq!((load.write_p50_us, load.read_p50_us), (Some(5), None));
    // The member has restarted between the two responses.
    gathered.members[0].before.as_mut().unwrap().node.uptime_ms = 12_000;
    assert_eq!(merge(&gathered).members[0].load, None);
}
