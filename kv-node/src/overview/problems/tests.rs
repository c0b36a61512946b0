//! Tests which problems `quorate status` reports (findings), given what each member has observed
//! (evidence). A finding names culprits if the evidence points to certain members, and suspects if
//! it fits several causes. In a fork, groups of members (sides) have conflicting committed logs.

use std::collections::BTreeMap;

use kv_proto::{
    cluster::{Alarm, Cluster, Member},
    internals::NodeReport,
};
use proptest::prelude::*;

use super::*;
use crate::{
    consensus::health::disk::DiskWaits,
    consensus::raft::forks::LogReport,
    format::types::log_summary::tests::summary as log_summary,
    overview::{
        evidence::{Certificate, Evidence, LinkReport, LinkState, ProbeFault, StorageFaults},
        merge::mark_forked_members,
    },
};

const DAY_S: i64 = 86_400;
const NOW_S: i64 = 1_000 * DAY_S;

/// Voters with the IDs 0, 1, … and the names n0, n1, …, all healthy at first.
struct TestCluster {
    cluster: Cluster,
    evidence: Vec<Option<Evidence>>,
}

impl TestCluster {
    fn new(voters: usize) -> TestCluster {
        let members = (0..voters).map(|id| Member {
            id: id.to_string(),
            name: format!("n{id}"),
            role: "voter".to_owned(),
            health: "healthy".to_owned(),
            node: Some(NodeReport {
                uptime_ms: 60_000,
                quota_bytes: 1000 << 20,
                free_bytes: Some(10 << 30),
                memory_bytes: Some(100 << 20),
                ..NodeReport::default()
            }),
            ..Member::default()
        });

        let healthy_link = |to: usize| LinkReport {
            to: to.to_string(),
            url: format!("http://n{to}"),
            state: LinkState::Healthy,
            clock_offset_ms: Some(0),
            ..LinkReport::default()
        };
        let evidence = (0..voters).map(|id| Evidence {
            unix_ms: 1000 * NOW_S.cast_unsigned(),
            links: (0..voters)
                .filter(|to| *to != id)
                .map(healthy_link)
                .collect(),
            ..Evidence::default()
        });

        TestCluster {
            cluster: Cluster {
                leader: Some("0".to_owned()),
                voters,
                failure_tolerance: Some((voters as i64 - 1) / 2),
                members: members.collect(),
                ..Cluster::default()
            },
            evidence: evidence.map(Some).collect(),
        }
    }

    fn evidence_mut(&mut self, id: usize) -> &mut Evidence {
        self.evidence[id].as_mut().unwrap()
    }

    fn node_mut(&mut self, id: usize) -> &mut NodeReport {
        self.cluster.members[id].node.as_mut().unwrap()
    }

    fn link_mut(&mut self, from: usize, to: usize) -> &mut LinkReport {
        self.evidence_mut(from)
            .links
            .iter_mut()
            .find(|link| link.to == to.to_string())
            .unwrap()
    }

    /// Makes links fail as of 6 s ago. Each link is a pair of member IDs, `(from, to)`.
    fn with_faulty_links(mut self, links: &[(usize, usize)], fault: ProbeFault) -> TestCluster {
        for (from, to) in links {
            let link = self.link_mut(*from, *to);
            link.state = LinkState::Faulty(fault);
            link.why = format!("{fault:?}");
            link.changed_ms_ago = Some(6_000);
        }
        self
    }

    fn with_tls(mut self) -> TestCluster {
        for link in self
            .evidence
            .iter_mut()
            .flatten()
            .flat_map(|evidence| &mut evidence.links)
        {
            link.url = link.url.replace("http:", "https:");
        }
        self
    }

    /// Makes a member silent: neither the reporting member nor the leader hears from it.
    fn with_silent_member(mut self, id: usize) -> TestCluster {
        self.evidence[id] = None;
        self.cluster.members[id].health = "silent".to_owned();
        self
    }

    fn diagnosis_input(&self) -> DiagnosisInput<'_> {
        let members = self.cluster.members.iter().zip(&self.evidence);
        DiagnosisInput {
            cluster: &self.cluster,
            leader_view: &[],
            evidence: members
                .filter_map(|(member, evidence)| Some((&*member.id, evidence.as_ref()?)))
                .collect(),
        }
    }

    fn findings(&self) -> Vec<Finding> {
        let no_archive_or_standby = Copies::default();
        // `--compatible-with` names a release that must remain able to run a member.
        let no_compatible_with_flags = BTreeMap::new();
        diagnose(
            &self.diagnosis_input(),
            &no_archive_or_standby,
            &no_compatible_with_flags,
        )
    }

    /// Summarizes each finding as its code and one digit for each member involved: `2` blames n2,
    /// and `?02` suspects n0 and n2. `remove` follows if the finding advises removing the member.
    fn diagnosis(&self) -> String {
        let mut summaries = Vec::new();
        for finding in self.findings() {
            let suspect_marker = if finding.suspects.is_empty() { "" } else { "?" };
            let advises_removal = finding
                .problem
                .command
                .iter()
                .any(|command| command.contains("member remove"));
            let removal_marker = if advises_removal { " remove" } else { "" };
            let line = format!(
                "{} {}{suspect_marker}{}{removal_marker}",
                finding.code.name(),
                finding.culprits.concat(),
                finding.suspects.concat()
            );
            summaries.push(line.trim().to_owned());
        }
        summaries.join(", ")
    }

    fn first_finding_text(&self) -> String {
        self.findings().remove(0).problem.text
    }
}

const LINKS_TO_N2: &[(usize, usize)] = &[(0, 2), (1, 2)];
const LINKS_FROM_N2: &[(usize, usize)] = &[(2, 0), (2, 1)];

#[test]
fn network_faults_are_attributed_to_their_culprits() {
    use ProbeFault::*;
    let three_voters = || TestCluster::new(3);
    let all_links = [LINKS_TO_N2, LINKS_FROM_N2, &[(0, 1), (1, 0)]].concat();

    // See `TestCluster::diagnosis` for the notation of the expected findings.
    for (fixture, expected) in [
        (three_voters(), ""),
        (
            three_voters()
                .with_faulty_links(LINKS_TO_N2, Refused)
                .with_silent_member(2),
            "member-down 2 remove",
        ),
        (
            three_voters()
                .with_faulty_links(LINKS_TO_N2, Unreachable)
                .with_silent_member(2),
            "member-unreachable 2 remove",
        ),
        (
            three_voters()
                .with_faulty_links(LINKS_TO_N2, Unanswered)
                .with_silent_member(2),
            "member-hangs 2",
        ),
        (
            three_voters().with_faulty_links(LINKS_TO_N2, Unanswered),
            "link-slow 2",
        ),
        // n2 is alive, so the link is at fault. With TLS, the large packet with the certificate is
        // taken to be lost.
        (
            three_voters()
                .with_faulty_links(LINKS_TO_N2, Unanswered)
                .with_tls(),
            "link-drops-large-packets 2",
        ),
        (
            three_voters()
                .with_faulty_links(LINKS_TO_N2, DropsLarge)
                .with_silent_member(2),
            "link-drops-large-packets 2",
        ),
        // A node with the name of n2, but another ID, answers.
        (
            three_voters()
                .with_faulty_links(LINKS_TO_N2, Replaced)
                .with_silent_member(2),
            "member-lost-data 2",
        ),
        // Something other than the peer port of n2 answers.
        (
            three_voters()
                .with_faulty_links(LINKS_TO_N2, Foreign)
                .with_silent_member(2),
            "wrong-address 2",
        ),
        (
            three_voters()
                .with_faulty_links(LINKS_TO_N2, OtherCluster)
                .with_silent_member(2),
            "other-cluster 2",
        ),
        (
            three_voters().with_faulty_links(&[(0, 2)], Lossy),
            "link-loses-packets ?02",
        ),
        (
            three_voters().with_faulty_links(LINKS_TO_N2, Unreachable),
            "peer-port-closed 2",
        ),
        (
            three_voters().with_faulty_links(LINKS_FROM_N2, Unreachable),
            "cannot-connect 2",
        ),
        (
            three_voters().with_faulty_links(LINKS_FROM_N2, Tls),
            "tls-fails 2",
        ),
        (
            three_voters().with_faulty_links(&[(0, 2), (2, 0)], Unreachable),
            "link-broken ?02",
        ),
        (
            three_voters().with_faulty_links(&[(0, 2)], Refused),
            "link-broken ?02",
        ),
        (
            three_voters().with_faulty_links(&all_links, Slow),
            "link-slow ?012",
        ),
        // The member with the fault is the only reporter.
        (
            three_voters()
                .with_faulty_links(LINKS_FROM_N2, DropsLarge)
                .with_silent_member(0)
                .with_silent_member(1),
            "link-drops-large-packets ?012",
        ),
        (
            three_voters()
                .with_faulty_links(LINKS_FROM_N2, Unreachable)
                .with_silent_member(0)
                .with_silent_member(1),
            "link-broken ?012",
        ),
    ] {
        assert_eq!(fixture.diagnosis(), expected);
    }
}

#[test]
fn link_finding_is_delayed_while_related_probes_are_pending() {
    let mut fixture = TestCluster::new(3).with_faulty_links(&[(0, 2)], ProbeFault::Unreachable);
    // The fault began 6 s ago, after the last probe of the other link to n2.
    fixture.link_mut(1, 2).probed_ms_ago = 7_000;
    assert_eq!(fixture.diagnosis(), "");

    // `Unsure` means that the link has not been probed yet, or has only just begun to fail.
    fixture.link_mut(1, 2).state = LinkState::Unsure;
    assert_eq!(fixture.diagnosis(), "");

    // The fault has now lasted longer than `limits::LINK_FINDING_DELAY_MS`.
    fixture.link_mut(0, 2).changed_ms_ago = Some(10_000);
    assert_eq!(fixture.diagnosis(), "link-broken ?02");
}

#[test]
fn member_that_resumes_after_a_pause_causes_no_blame_of_another() {
    // n0 has just resumed, so the probes of the others still fail. The link from n2 to n1 is slow
    // for an unrelated reason.
    let mut fixture = TestCluster::new(3)
        .with_faulty_links(&[(1, 0), (2, 0)], ProbeFault::Unanswered)
        .with_faulty_links(&[(2, 1)], ProbeFault::Slow);
    let blames_n2 = |fixture: &TestCluster| {
        let findings = fixture.findings();
        findings.iter().any(|finding| finding.culprits == ["2"])
    };
    assert!(!blames_n2(&fixture), "{}", fixture.diagnosis());

    // The link from n1 is the first to recover.
    fixture.link_mut(1, 0).state = LinkState::Healthy;
    fixture.link_mut(1, 0).changed_ms_ago = Some(500);
    assert!(!blames_n2(&fixture), "{}", fixture.diagnosis());

    // The link from n2 has had time to recover too, so its fault lies with n2.
    fixture.link_mut(1, 0).changed_ms_ago = Some(4_000);
    assert!(blames_n2(&fixture), "{}", fixture.diagnosis());
}

#[test]
fn failed_lookup_of_unreachable_member_is_not_a_dns_fault() {
    let diagnose_with_lookup_errors = |mut fixture: TestCluster| {
        for (from, to) in LINKS_TO_N2 {
            fixture.link_mut(*from, *to).lookup_error = Some("no such name".to_owned());
        }
        fixture.diagnosis()
    };

    assert_eq!(
        diagnose_with_lookup_errors(TestCluster::new(3)),
        "dns-fails ?012"
    );
    assert_eq!(
        diagnose_with_lookup_errors(
            TestCluster::new(3)
                .with_faulty_links(LINKS_TO_N2, ProbeFault::NoAddress)
                .with_silent_member(2)
        ),
        "dns-fails ?012"
    );
    assert_eq!(
        diagnose_with_lookup_errors(
            TestCluster::new(3)
                .with_faulty_links(LINKS_TO_N2, ProbeFault::Unreachable)
                .with_silent_member(2)
        ),
        "member-unreachable 2 remove"
    );
}

/// The diagnosis of three voters after a change.
fn diagnose_after(change: impl FnOnce(&mut TestCluster)) -> String {
    let mut fixture = TestCluster::new(3);
    change(&mut fixture);
    fixture.diagnosis()
}

#[test]
fn stale_dns_address_is_reported() {
    let mut fixture = TestCluster::new(3).with_faulty_links(&[(0, 2)], ProbeFault::Unreachable);
    fixture.link_mut(0, 2).addresses = vec![[10, 0, 0, 9].into()];
    fixture.link_mut(1, 2).addresses = vec![[10, 0, 0, 9].into(), [10, 0, 0, 2].into()];
    assert_eq!(fixture.diagnosis(), "link-broken ?02");

    fixture.link_mut(1, 2).addresses.remove(0);
    assert_eq!(
        fixture.first_finding_text(),
        "n0 looks for n2 at 10.0.0.9, but n1 reaches it at 10.0.0.2"
    );
}

#[test]
fn exhausted_inodes_and_connections_are_reported() {
    assert_eq!(
        diagnose_after(|fixture| fixture.evidence_mut(1).free_inodes = Some(10_000)),
        ""
    );
    assert_eq!(
        diagnose_after(|fixture| fixture.evidence_mut(1).rejected_connections = 1),
        "connections-rejected 1"
    );

    let without_inodes = diagnose_after(|fixture| {
        fixture.evidence_mut(1).free_inodes = Some(0);
        fixture.evidence_mut(1).store_disk.stalled_ms = Some(9_000);
    });
    assert_eq!(without_inodes, "inodes-low 1");
}

#[test]
fn compaction_is_advised_only_if_it_helps() {
    let mut fixture = TestCluster::new(3);
    fixture.node_mut(1).free_bytes = Some(5 << 20);
    assert_eq!(fixture.findings()[0].problem.command, None);
    fixture.node_mut(1).db_bytes = 1 << 30;
    assert!(fixture.findings()[0].problem.command.is_some());

    let mut fixture = TestCluster::new(3);
    fixture.node_mut(1).quota_bytes = 4 << 20;
    fixture.cluster.alarms = vec![Alarm {
        member: "1".to_owned(),
        kind: "NOSPACE".to_owned(),
    }];
    let problem = fixture.findings().remove(0).problem;
    assert!(
        problem.command.is_none() && problem.fix.contains("larger quota"),
        "{problem:?}"
    );
}

#[test]
fn disk_memory_and_cpu_faults_blame_the_reporting_member() {
    let stalled = DiskWaits {
        stalled_ms: Some(4_000),
        slow_ms: None,
    };
    assert_eq!(
        diagnose_after(|fixture| fixture.evidence_mut(1).store_disk = stalled),
        "disk-stalled 1"
    );
    assert_eq!(
        diagnose_after(|fixture| fixture.evidence_mut(1).log_disk.slow_ms = Some(1_200)),
        "disk-slow 1"
    );
    // Each member uses 100 MiB. That is above `MEMORY_PERCENT_MAX` percent of a limit of 110 MiB,
    // but below that share of 120 MiB.
    assert_eq!(
        diagnose_after(|fixture| fixture.evidence_mut(1).memory_limit_bytes = Some(110 << 20)),
        "memory-low 1"
    );
    assert_eq!(
        diagnose_after(|fixture| fixture.evidence_mut(1).memory_limit_bytes = Some(120 << 20)),
        ""
    );
    assert_eq!(
        diagnose_after(|fixture| fixture.evidence_mut(1).throttled_percent = 60),
        "cpu-throttled 1"
    );
    assert_eq!(
        diagnose_after(|fixture| fixture.node_mut(1).free_bytes = Some(300 << 20)),
        "disk-fills-up 1"
    );

    // A stall on a full disk is reported only as the full disk.
    let full = diagnose_after(|fixture| {
        fixture.evidence_mut(1).log_disk = stalled;
        fixture.node_mut(1).free_bytes = Some(0);
    });
    assert_eq!(full, "disk-full 1");
}

#[test]
fn clock_or_setting_that_differs_from_the_majority_is_blamed() {
    let skewed = diagnose_after(|fixture| {
        for (from, to) in [LINKS_TO_N2, LINKS_FROM_N2].concat() {
            fixture.link_mut(from, to).clock_offset_ms =
                Some(if from == 2 { 5_000 } else { -5_000 });
        }
    });
    assert_eq!(skewed, "clock-skew 2");

    let diagnose_flag_values = |values: [&str; 3]| {
        diagnose_after(|fixture| {
            for (id, value) in values.into_iter().enumerate() {
                fixture
                    .evidence_mut(id)
                    .settings
                    .insert("--flag".to_owned(), value.to_owned());
            }
        })
    };

    assert_eq!(diagnose_flag_values(["a", "a", "a"]), "");
    assert_eq!(diagnose_flag_values(["a", "b", "a"]), "settings-differ 1");
    assert_eq!(
        diagnose_flag_values(["a", "b", "c"]),
        "settings-differ ?012"
    );
}

#[test]
fn certificate_is_reported_once_its_renewal_is_overdue() {
    // Each case has the certificate's lifetime and the time until it expires. The last two have
    // expired and are not valid yet, respectively.
    for (days, left_days, expected) in [
        (365, 31, ""),
        (365, 30, "certificate-expires 0"),
        (90, 29, ""),
        (90, 20, "certificate-expires 0"),
        (1, 1, ""),
        (4, 1, "certificate-expires 0"),
        (365, -1, "certificate-invalid 0"),
        (365, 366, "certificate-invalid 0"),
    ] {
        let certificate = Certificate {
            flag: "--cert-file".to_owned(),
            not_before: NOW_S + (left_days - days) * DAY_S,
            not_after: NOW_S + left_days * DAY_S,
        };

        assert_eq!(
            diagnose_after(|fixture| fixture.evidence_mut(0).certificates.push(certificate)),
            expected,
            "{left_days} of {days}"
        );
    }
}

#[test]
fn advice_for_a_self_signed_certificate_names_no_files_to_replace() {
    let mut fixture = TestCluster::new(3);
    fixture.evidence_mut(0).certificates.push(Certificate {
        flag: "--auto-tls".to_owned(),
        not_before: NOW_S - 360 * DAY_S,
        not_after: NOW_S + 5 * DAY_S,
    });

    let fix = fixture.findings().remove(0).problem.fix;

    assert!(
        fix.contains("Nodes renew") && !fix.contains("quorate certs"),
        "{fix}"
    );
}

#[test]
fn nearly_full_or_quickly_filling_quota_is_reported() {
    assert_eq!(
        diagnose_after(|fixture| fixture.node_mut(0).db_used_bytes = 850 << 20),
        "quota-fills-up"
    );

    let mut fixture = TestCluster::new(3);
    fixture.node_mut(0).db_used_bytes = 400 << 20;
    fixture.evidence_mut(0).growth.store_bytes_per_s = f64::from(1 << 20);
    fixture.evidence_mut(0).growth.observed_ms = 30_000;
    assert_eq!(
        fixture.diagnosis(),
        "",
        "half a minute says nothing about ten"
    );

    fixture.evidence_mut(0).growth.observed_ms = 60_000;
    assert!(
        fixture.first_finding_text().contains(
            "40 % of its quota of 1000 MiB. At the present rate, it will be full in 10 min"
        )
    );
}

#[test]
fn growth_that_compaction_will_stop_is_not_reported() {
    let diagnose = |compacts_when_full, bytes_per_s| {
        let mut fixture = TestCluster::new(3);
        fixture.node_mut(0).db_used_bytes = 700 << 20;
        let evidence = fixture.evidence_mut(0);
        evidence.compacts_when_full = compacts_when_full;
        evidence.growth.store_bytes_per_s = bytes_per_s;
        evidence.growth.observed_ms = 3_600_000;
        fixture.diagnosis()
    };

    // The quota of 1000 MiB holds a day of writes at 12,100 bytes per second.
    assert_eq!(diagnose(false, 10_000.0), "quota-fills-up");
    assert_eq!(diagnose(true, 10_000.0), "");
    assert_eq!(diagnose(true, 15_000.0), "quota-fills-up");
}

#[test]
fn the_remedy_does_not_suggest_a_compaction_mode_that_is_on() {
    let mut fixture = TestCluster::new(3);
    fixture.node_mut(0).db_used_bytes = 850 << 20;
    for member in 0..3 {
        fixture.evidence_mut(member).compacts_when_full = true;
    }

    let remedy = fixture.findings().remove(0).problem.fix;
    assert!(remedy.starts_with("History is discarded auto"), "{remedy}");
}

#[test]
fn a_long_pause_does_not_extend_the_forecast() {
    let diagnosis = diagnose_after(|fixture| {
        let growth = &mut fixture.evidence_mut(0).growth;
        growth.store_bytes_per_s = 100.0;
        growth.observed_ms = 30 * 24 * 3_600_000;
    });

    assert_eq!(diagnosis, "");
}

#[test]
fn compaction_follows_a_harmless_remedy_and_a_warning() {
    let causes: [fn(&mut TestCluster); 4] = [
        |fixture| fixture.node_mut(1).db_used_bytes = 900 << 20,
        |fixture| {
            fixture.cluster.alarms = vec![Alarm {
                member: "1".to_owned(),
                kind: "NOSPACE".to_owned(),
            }];
        },
        |fixture| {
            fixture.node_mut(1).free_bytes = Some(5 << 20);
            fixture.node_mut(1).db_bytes = 1 << 30;
        },
        |fixture| (0..3).for_each(|id| fixture.evidence_mut(id).uncompacted_revisions = 200_000),
    ];

    for cause in causes {
        let mut fixture = TestCluster::new(3);
        (0..3).for_each(|id| fixture.node_mut(id).revision = 70);
        cause(&mut fixture);

        let problem = fixture.findings().remove(0).problem;
        assert!(problem.command.unwrap().starts_with("quorate compact 70"));
        let (before, after) = problem.fix.split_once("compact").unwrap();
        let is_harmless = before.contains("--quota-backend-bytes") || before.contains("Free space");
        assert!(is_harmless, "{before}");
        assert!(after.contains("up to revision 70 can no longer be undone"));
    }
}

#[test]
fn standby_is_not_advised_to_compact() {
    let mut fixture = TestCluster::new(3);
    fixture.node_mut(1).quota_bytes = 1000;
    fixture.node_mut(1).db_used_bytes = 900;
    let has_command = |fixture: &TestCluster| {
        let findings = fixture.findings();
        let quota = findings
            .iter()
            .find(|finding| finding.code == Code::QuotaFillsUp);
        quota.unwrap().problem.command.is_some()
    };
    assert!(has_command(&fixture));

    // `failing` lists the readiness checks that fail. A standby only replicates another cluster.
    fixture.node_mut(1).failing = vec!["standby: it rejects writes".to_owned()];
    assert!(!has_command(&fixture));
}

#[test]
fn full_quota_shows_rejected_writes_before_the_alarm() {
    let headline = |used_bytes| {
        let mut fixture = TestCluster::new(3);
        fixture.node_mut(0).db_used_bytes = used_bytes;
        let no_archive_or_standby = Copies::default();
        super::summarize(&fixture.cluster, &no_archive_or_standby, &[])
    };

    assert!(headline(999 << 20).starts_with("Reads and writes work. "));
    assert_eq!(
        headline(1000 << 20),
        "Writes are rejected: the quota is used up. 3 of 3 voters respond"
    );
}

#[test]
fn history_is_uncompacted_if_no_member_compacts_it() {
    let diagnose_revisions = |revisions: [u64; 3]| {
        diagnose_after(|fixture| {
            (0..3).for_each(|id| fixture.evidence_mut(id).uncompacted_revisions = revisions[id])
        })
    };
    assert_eq!(diagnose_revisions([200_000; 3]), "never-compacted");
    assert_eq!(diagnose_revisions([200_000, 0, 200_000]), "");
    assert_eq!(diagnose_revisions([500; 3]), "");
}

#[test]
fn broken_follower_links_and_stalled_disks_reduce_tolerance() {
    let leader_tolerance = 1;
    let tolerated_failures =
        |fixture: TestCluster| failure_tolerance(&fixture.diagnosis_input(), leader_tolerance);
    assert_eq!(tolerated_failures(TestCluster::new(3)), 1);
    assert_eq!(
        tolerated_failures(TestCluster::new(3).with_faulty_links(&[(1, 2)], ProbeFault::Tls)),
        0
    );

    let slow = || TestCluster::new(3).with_faulty_links(&[(1, 2)], ProbeFault::Slow);
    assert_eq!(tolerated_failures(slow()), 1);
    let mut blocked = slow();
    // A blocked link is unusable for Raft, for example because its round trip exceeds the election
    // timeout.
    blocked.link_mut(1, 2).is_blocked = true;
    assert_eq!(tolerated_failures(blocked), 0);

    let mut stalled = TestCluster::new(3);
    stalled.evidence_mut(0).log_disk.stalled_ms = Some(4_000);
    assert_eq!(tolerated_failures(stalled), 0);
}

/// One voter for each item of `term_ids`. Their logs agree up to revision 102, and then continue in
/// a term with that random ID, so voters with different IDs have forked. The first voter leads.
fn forked_cluster(term_ids: &[u64]) -> TestCluster {
    let mut fixture = TestCluster::new(term_ids.len());
    for (id, term_id) in term_ids.iter().enumerate() {
        fixture.cluster.members[id].peer_urls = vec![format!("http://n{id}:2380")];
        fixture.node_mut(id).revision = 103 + id as i64;
        fixture.node_mut(id).keys = 5;
        fixture.evidence_mut(id).log = Some(LogReport {
            member_id: id as u64,
            // The term and the term's random ID for each entry, and the committed index. The
            // revision before an entry is 100 plus its index.
            log: Some(log_summary(&[(0, 0), (1, 7), (2, *term_id)], 2)),
            voters: (0..term_ids.len() as u64).collect(),
            has_quorum: id == 0,
            ..LogReport::default()
        });
    }
    fixture
}

#[test]
fn full_log_is_detected_from_check_text_only_for_earlier_releases() {
    let reported = |is_log_full| {
        Some(StorageFaults {
            is_log_full,
            is_apply_stalled: false,
        })
    };
    let legacy_text = "log: the disk has been full for 9 s";

    for (faults, check, expected) in [
        (reported(true), "log: any other words", "disk-full 2"),
        (
            reported(false),
            "log: cannot write /mnt/full/wal",
            "member-not-ready 2",
        ),
        (None, legacy_text, "disk-full 2"),
    ] {
        let mut fixture = TestCluster::new(3);
        fixture.evidence_mut(2).storage_faults = faults;
        fixture.node_mut(2).failing = vec![check.to_owned()];
        assert_eq!(fixture.diagnosis(), expected, "{check}");
    }
}

#[test]
fn a_fork_is_explained_with_the_commands_for_both_sides() {
    assert_eq!(forked_cluster(&[8, 8, 8]).diagnosis(), "");

    let mut fixture = forked_cluster(&[8, 8, 9]);
    fixture.node_mut(2).failing = vec!["caught_up: it is 9 entries behind".to_owned()];
    assert_eq!(fixture.diagnosis(), "history-forked 2");
    let text = fixture.first_finding_text();
    assert!(
        text.contains("n2 has forked from the history of n0 and n1 after revision 102"),
        "{text}"
    );

    let lines = fixture.findings().remove(0).evidence;
    let expected = [
        "n0 and n1 at revision 104: 5 keys",
        "n2 at revision 105: 5 keys",
        "aside, run `quorate member remove 2` and `quorate member add n2 --peer-urls http://n2:2380`",
        "`quorate recover DATA_DIR --lost 0,1 --into NEW_DIR` on n2",
        "--keys-since 103`",
    ];
    assert_eq!(lines.len(), expected.len());
    for (line, part) in lines.iter().zip(expected) {
        assert!(line.contains(part), "{line}");
    }
}

#[test]
fn three_way_fork_is_reported_with_three_sides() {
    let fixture = forked_cluster(&[8, 9, 10]);
    assert_eq!(fixture.diagnosis(), "history-forked ?012");
    let text = fixture.first_finding_text();
    assert!(
        text.contains("n1 and n2 has forked from the history of n0 after"),
        "{text}"
    );
    assert!(text.contains("There are 3 histories."), "{text}");

    let lines = fixture.findings().remove(0).evidence;
    // The first three lines describe the sides, and the next three say how to keep each.
    for (line, kept_member) in lines[3..6].iter().zip(["n0", "n2", "n1"]) {
        let advice = format!("To keep the data of {kept_member}: stop all members");
        assert!(line.starts_with(&advice), "{line}");
    }

    assert_eq!(
        forked_cluster(&[8, 8, 8, 9, 10]).diagnosis(),
        "history-forked 34"
    );
}

#[test]
fn a_forked_member_is_neither_healthy_nor_silent() {
    for health in ["healthy", "silent", "no_leader", "unstarted"] {
        let mut fixture = forked_cluster(&[8, 8, 9]);
        fixture.cluster.members[2].health = health.to_owned();
        fixture.cluster.members[2].silent_for_ms = Some(60_000);
        assert_eq!(fixture.diagnosis(), "history-forked 2");

        let fork = fixture.findings().remove(0);
        mark_forked_members(&mut fixture.cluster, &fork);
        let members = &fixture.cluster.members;
        let shown: Vec<&str> = members.iter().map(|member| &*member.health).collect();
        assert_eq!(shown, ["healthy", "healthy", "impaired"]);
        assert_eq!(members[2].silent_for_ms, None);
        assert_eq!(
            fixture.cluster.summary,
            "Forked history: 2 of 3 voters agree"
        );
    }
}

#[test]
fn replaced_member_does_not_count_towards_majority_of_its_fork_side() {
    let mut fixture = forked_cluster(&[8, 8, 9]);
    // The log of n1 lists voters that do not include n0, the other member of its side.
    fixture.evidence_mut(1).log.as_mut().unwrap().voters = [1, 2, 3].into();
    assert_eq!(fixture.diagnosis(), "history-forked ?012");
}

#[test]
fn without_a_majority_no_side_of_a_fork_is_blamed_or_removed() {
    let mut fixture = forked_cluster(&[8, 8, 9]).with_silent_member(1);
    assert_eq!(fixture.diagnosis(), "history-forked ?02");

    let fork = fixture.findings().remove(0);
    let lines = fork.evidence.join("\n");
    assert!(!lines.contains("member remove"), "{lines}");
    assert!(
        lines.contains("--lost 1,2 --into NEW_DIR` on n0"),
        "{lines}"
    );

    mark_forked_members(&mut fixture.cluster, &fork);
    assert_eq!(
        fixture.cluster.summary,
        "Forked history: no side has a majority of the 3 voters"
    );
}

#[test]
fn a_member_from_before_the_fork_can_give_either_side_its_majority() {
    let mut fixture = forked_cluster(&[8, 8, 9]);
    // The log of n1 ends before the entry at which n0 and n2 disagree.
    fixture.evidence_mut(1).log.as_mut().unwrap().log = Some(log_summary(&[(0, 0), (1, 7)], 1));
    assert_eq!(fixture.diagnosis(), "history-forked ?02");

    let lines = fixture.findings().remove(0).evidence;
    // The first two lines describe the sides, and the next two say how to keep each.
    for (line, kept_member, other) in [(&lines[2], 0, 2), (&lines[3], 2, 0)] {
        let advice = format!(
            "To keep the data of n{kept_member}: stop n{other}, and wait until the others have a leader."
        );
        assert!(line.starts_with(&advice), "{line}");
        assert!(
            line.contains(&format!("`quorate member remove {other}`")),
            "{line}"
        );
    }
}

proptest! {
    /// The members with IDs below `voters / 2` are a minority. Whichever of their links fail, and
    /// whichever members are silent, only they may be blamed.
    #[test]
    fn no_member_of_a_connected_majority_is_blamed(
        voters in prop::sample::select(vec![3_usize, 5, 7]),
        // Each is a minority member, its peer, the direction of the link, and the kind of fault.
        faults in prop::collection::vec((0..3_usize, 0..7_usize, any::<bool>(), 0..6_usize), 0..40),
        silent in prop::collection::btree_set(0..7_usize, 0..5),
    ) {
        use ProbeFault::*;
        let mut fixture = TestCluster::new(voters);
        for (faulty, other, is_outgoing, kind) in faults {
            let faulty = faulty % (voters / 2);
            let other = other % voters;
            let link = if is_outgoing { (faulty, other) } else { (other, faulty) };
            if faulty != other {
                fixture = fixture.with_faulty_links(&[link], [Unreachable, Tls, Unanswered, Slow, DropsLarge, LowBandwidth][kind]);
            }
        }
        let fixture = silent.into_iter().filter(|id| *id < voters).fold(fixture, TestCluster::with_silent_member);
        for finding in fixture.findings() {
            prop_assert!(finding.culprits.iter().all(|id| id.parse::<usize>().unwrap() < voters / 2), "{}", fixture.diagnosis());
        }
    }
}
