//! Tests of the exit code and the text of `status`, and a sample report for other tests.

use kv_proto::cluster::{Busy, Event, Load, Log};

use super::*;

#[test]
fn a_silent_member_explains_only_its_own_endpoint() {
    let mut cluster = sample_cluster();
    let silent = cluster
        .members
        .iter_mut()
        .find(|member| member.health == "silent");
    silent.unwrap().client_urls = vec!["http://127.0.0.1:2379".to_owned()];

    for (endpoint, expected_findings) in [
        ("http://127.0.0.1:2379/", 0),
        ("localhost:2379", 0),
        ("127.0.0.1:2479", 1),
        ("https://n1:2379", 1),
    ] {
        let unusable = vec![(endpoint.to_owned(), Finding::default())];
        assert_eq!(
            unexplained_endpoint_findings(&cluster, unusable).len(),
            expected_findings,
            "{endpoint}"
        );
    }
}

#[test]
fn an_even_number_of_voters_gets_a_note_unless_one_is_down() {
    let mut cluster = sample_cluster();
    cluster.members = vec![cluster.members[0].clone(); 4];
    cluster.voters = 4;
    let printed = format_report(&cluster, &[]);
    assert!(
        printed.contains("\nnote: 4 voters tolerate no more failures than 3."),
        "{printed}"
    );

    cluster.members[3].health = "silent".to_owned();
    assert_eq!(cluster_size_note(&cluster), None);

    cluster.members.pop();
    cluster.voters = 3;
    assert_eq!(cluster_size_note(&cluster), None);
}

/// Two members respond, and a third one does not.
pub(crate) fn sample_cluster() -> Cluster {
    let member = |id: &str, role: &str, last_index| Member {
        id: id.to_owned(),
        name: format!("n{id}"),
        role: role.to_owned(),
        health: "healthy".to_owned(),
        lag: Some(100 - last_index),
        round_trip_us: (role != "leader").then_some(210),
        node: Some(NodeReport {
            version: "0.1.0".to_owned(),
            uptime_ms: 3_700_000,
            keys: 1200,
            db_bytes: 5 << 20,
            memory_bytes: Some(40 << 20),
            log: Log {
                last: last_index,
                ..Log::default()
            },
            ..NodeReport::default()
        }),
        load: Some(Load {
            writes_per_s: 1234.5,
            reads_per_s: 10.0,
            write_p99_us: Some(3500),
            ..Load::default()
        }),
        ..Member::default()
    };

    let unreachable_member = Member {
        id: "3".to_owned(),
        name: "n3".to_owned(),
        role: "voter".to_owned(),
        health: "silent".to_owned(),
        silent_for_ms: Some(34_000),
        // This status is from an earlier response, so it must not be shown.
        node: Some(NodeReport {
            uptime_ms: 3_700_000,
            ..NodeReport::default()
        }),
        ..Member::default()
    };

    Cluster {
        leader: Some("2".to_owned()),
        term: 5,
        summary: "2 of 3 voters respond: cannot lose another node".to_owned(),
        problems: vec![Problem {
            severity: "warning".to_owned(),
            text: "n3 has not responded for 34 s".to_owned(),
            fix: "Start it again, or repair its network. Only if its data is lost for good, remove it:"
                .to_owned(),
            command: Some("quorate member remove 3".to_owned()),
            unreachable: vec!["3".to_owned()],
        }],
        members: vec![member("1", "voter", 97), member("2", "leader", 100), unreachable_member],
        timeline: vec![Event {
            at_unix_ms: 1_000,
            kind: "election".to_owned(),
            text: "n2 became the leader of term 5".to_owned(),
            member: None,
        }],
        busiest: vec![Busy {
            prefix: "/registry/pods/".to_owned(),
            writes_per_s: 900.0,
        }],
        ..Cluster::default()
    }
}

#[test]
fn a_check_exits_with_the_worst_severity() {
    let exit_code = |member_count: usize, failure_tolerance, severities: &[&str]| {
        let mut cluster = Cluster {
            failure_tolerance,
            ..sample_cluster()
        };
        cluster.members.truncate(member_count);
        let mut findings = vec![Finding::default(); severities.len()];
        for (finding, severity) in findings.iter_mut().zip(severities) {
            finding.problem.severity = (*severity).to_owned();
        }
        exit_code_for_check(&cluster, findings.iter()).code()
    };

    // The first two members of the sample are healthy, and the third is silent.
    assert_eq!(exit_code(2, Some(0), &[]), 0);
    assert_eq!(exit_code(2, Some(0), &["warning"]), 1);
    assert_eq!(exit_code(3, Some(0), &[]), 1, "a member is silent");
    assert_eq!(exit_code(2, None, &[]), 1, "the leader has not reported");
    assert_eq!(exit_code(2, Some(0), &["warning", "error"]), 2);
    assert_eq!(exit_code(2, Some(-1), &[]), 2);
}

#[test]
fn report_shows_headline_members_and_findings() {
    let mut finding = Finding::default();
    finding.problem = sample_cluster().problems.remove(0);
    finding.code = "member-down".to_owned();
    finding.evidence = vec!["n1 and n2 to n3: refused".to_owned()];

    insta::assert_snapshot!(format_report(&sample_cluster(), &[finding]), @r"
    2 of 3 voters respond: cannot lose another node; n2 leads in term 5
    +------+--------+----------------------+--------+------+-------+--------+---------+
    | NAME | ROLE   | HEALTH               | BEHIND | KEYS | STORE | UP     | VERSION |
    +=================================================================================+
    | n1   | voter  | healthy              | 3      | 1200 | 5 MiB | 61 min | 0.1.0   |
    | n2   | leader | healthy              | 0      | 1200 | 5 MiB | 61 min | 0.1.0   |
    | n3   | voter  | unreachable for 34 s |        |      |       |        |         |
    +------+--------+----------------------+--------+------+-------+--------+---------+

    warning: n3 has not responded for 34 s [member-down]
      - n1 and n2 to n3: refused
      Start it again, or repair its network. Only if its data is lost for good, remove it: quorate member remove 3
    ");
}
