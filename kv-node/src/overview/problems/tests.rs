use std::collections::BTreeMap;

use kv_proto::cluster::{Alarm, Cluster, Member, Node};
use proptest::prelude::*;

use super::*;
use crate::{
    consensus::health::disk::DiskWaits,
    consensus::raft::forks::LogReport,
    format::types::log_summary::tests::summary as log_summary,
    overview::{
        evidence::{Certificate, Evidence, Link, LinkState, ProbeFault, StorageFaults},
        merge::show_fork,
    },
};

const DAY_S: i64 = 86_400;
const NOW_S: i64 = 1_000 * DAY_S;

/// Voters with the IDs 0, 1, … and the names n0, n1, …, all healthy at first.
struct Scene {
    cluster: Cluster,
    evidence: Vec<Option<Evidence>>,
}

impl Scene {
    fn new(voters: usize) -> Scene {
        let member = |id: usize| Member {
            id: id.to_string(),
            name: format!("n{id}"),
            role: "voter".to_owned(),
            health: "healthy".to_owned(),
            node: Some(Node {
                uptime_ms: 60_000,
                quota_bytes: 1000 << 20,
                free_bytes: Some(10 << 30),
                memory_bytes: Some(100 << 20),
                ..Node::default()
            }),
            ..Member::default()
        };
        let link = |to: usize| Link {
            to: to.to_string(),
            url: format!("http://n{to}"),
            state: LinkState::Healthy,
            clock_offset_ms: Some(0),
            ..Link::default()
        };
        let evidence = |id: usize| Evidence {
            unix_ms: 1000 * NOW_S.cast_unsigned(),
            links: (0..voters).filter(|to| *to != id).map(link).collect(),
            ..Evidence::default()
        };
        Scene {
            cluster: Cluster {
                leader: Some("0".to_owned()),
                voters,
                failure_tolerance: Some((voters as i64 - 1) / 2),
                members: (0..voters).map(member).collect(),
                ..Cluster::default()
            },
            evidence: (0..voters).map(evidence).map(Some).collect(),
        }
    }

    fn of(&mut self, id: usize) -> &mut Evidence {
        self.evidence[id].as_mut().unwrap()
    }

    fn node(&mut self, id: usize) -> &mut Node {
        self.cluster.members[id].node.as_mut().unwrap()
    }

    fn link(&mut self, from: usize, to: usize) -> &mut Link {
        self.of(from)
            .links
            .iter_mut()
            .find(|link| link.to == to.to_string())
            .unwrap()
    }

    fn failing(mut self, links: &[(usize, usize)], fault: ProbeFault) -> Scene {
        for (from, to) in links {
            let link = self.link(*from, *to);
            link.state = LinkState::Faulty(fault);
            link.why = format!("{fault:?}");
            link.changed_ms_ago = Some(6_000);
        }
        self
    }

    fn with_tls(mut self) -> Scene {
        for link in self
            .evidence
            .iter_mut()
            .flatten()
            .flat_map(|it| &mut it.links)
        {
            link.url = link.url.replace("http:", "https:");
        }
        self
    }

    /// Neither the reporting member nor the leader hears from it.
    fn without(mut self, id: usize) -> Scene {
        self.evidence[id] = None;
        self.cluster.members[id].health = "silent".to_owned();
        self
    }

    fn case(&self) -> Case<'_> {
        let members = self.cluster.members.iter().zip(&self.evidence);
        Case {
            cluster: &self.cluster,
            seen: &[],
            evidence: members
                .filter_map(|(member, evidence)| Some((&*member.id, evidence.as_ref()?)))
                .collect(),
        }
    }

    fn findings(&self) -> Vec<Finding> {
        find(&self.case(), &Copies::default(), &BTreeMap::new())
    }

    /// Each finding as its code, its culprits, its suspects after a question mark, and `remove` if
    /// it advises that.
    fn verdict(&self) -> String {
        let words = |it: &Finding| {
            let suspects = if it.suspects.is_empty() { "" } else { "?" };
            let removes = it
                .problem
                .command
                .iter()
                .any(|command| command.contains("member remove"));
            let removes = if removes { " remove" } else { "" };
            format!(
                "{} {}{suspects}{}{removes}",
                it.code.name(),
                it.culprits.concat(),
                it.suspects.concat()
            )
        };
        let all: Vec<String> = self.findings().iter().map(words).collect();
        all.iter()
            .map(|one| one.trim())
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn text(&self) -> String {
        self.findings().remove(0).problem.text
    }
}

const TO_2: &[(usize, usize)] = &[(0, 2), (1, 2)];
const FROM_2: &[(usize, usize)] = &[(2, 0), (2, 1)];

#[test]
fn each_fault_of_the_network_has_its_culprit() {
    use ProbeFault::*;
    let three = || Scene::new(3);
    let all = [TO_2, FROM_2, &[(0, 1), (1, 0)]].concat();
    for (scene, expected) in [
        (three(), ""),
        (
            three().failing(TO_2, Refused).without(2),
            "member-down 2 remove",
        ),
        (
            three().failing(TO_2, Unreachable).without(2),
            "member-unreachable 2 remove",
        ),
        (
            three().failing(TO_2, Unanswered).without(2),
            "member-hangs 2",
        ),
        (three().failing(TO_2, Unanswered), "link-slow 2"),
        (
            three().failing(TO_2, Unanswered).with_tls(),
            "link-drops-large-packets 2",
        ),
        (
            three().failing(TO_2, DropsLarge).without(2),
            "link-drops-large-packets 2",
        ),
        (
            three().failing(TO_2, Replaced).without(2),
            "member-lost-data 2",
        ),
        (three().failing(TO_2, Foreign).without(2), "wrong-address 2"),
        (
            three().failing(TO_2, OtherCluster).without(2),
            "other-cluster 2",
        ),
        (three().failing(&[(0, 2)], Lossy), "link-loses-packets ?02"),
        (three().failing(TO_2, Unreachable), "peer-port-closed 2"),
        (three().failing(FROM_2, Unreachable), "cannot-connect 2"),
        (three().failing(FROM_2, Tls), "tls-fails 2"),
        (
            three().failing(&[(0, 2), (2, 0)], Unreachable),
            "link-broken ?02",
        ),
        (three().failing(&[(0, 2)], Refused), "link-broken ?02"),
        (three().failing(&all, Slow), "link-slow ?012"),
        // The member with the fault is the only reporter.
        (
            three().failing(FROM_2, DropsLarge).without(0).without(1),
            "link-drops-large-packets ?012",
        ),
        (
            three().failing(FROM_2, Unreachable).without(0).without(1),
            "link-broken ?012",
        ),
    ] {
        assert_eq!(scene.verdict(), expected);
    }
}

#[test]
fn a_link_waits_for_the_probes_that_may_name_a_member() {
    let mut scene = Scene::new(3).failing(&[(0, 2)], ProbeFault::Unreachable);
    scene.link(1, 2).probed_ms_ago = 7_000;
    assert_eq!(scene.verdict(), "");
    scene.link(1, 2).state = LinkState::Unsure;
    assert_eq!(scene.verdict(), "");
    scene.link(0, 2).changed_ms_ago = Some(10_000);
    assert_eq!(scene.verdict(), "link-broken ?02");
}

#[test]
fn a_name_that_goes_with_its_member_is_no_fault_of_dns() {
    let unresolved = |mut scene: Scene| {
        for (from, to) in TO_2 {
            scene.link(*from, *to).lookup_error = Some("no such name".to_owned());
        }
        scene.verdict()
    };
    assert_eq!(unresolved(Scene::new(3)), "dns-fails ?012");
    assert_eq!(
        unresolved(
            Scene::new(3)
                .failing(TO_2, ProbeFault::NoAddress)
                .without(2)
        ),
        "dns-fails ?012"
    );
    assert_eq!(
        unresolved(
            Scene::new(3)
                .failing(TO_2, ProbeFault::Unreachable)
                .without(2)
        ),
        "member-unreachable 2 remove"
    );
}

/// The verdict on three voters after a change.
fn after(change: impl FnOnce(&mut Scene)) -> String {
    let mut scene = Scene::new(3);
    change(&mut scene);
    scene.verdict()
}

#[test]
fn a_member_that_finds_another_at_an_old_address_is_told_so() {
    let mut scene = Scene::new(3).failing(&[(0, 2)], ProbeFault::Unreachable);
    scene.link(0, 2).addresses = vec![[10, 0, 0, 9].into()];
    scene.link(1, 2).addresses = vec![[10, 0, 0, 9].into(), [10, 0, 0, 2].into()];
    assert_eq!(scene.verdict(), "link-broken ?02");
    scene.link(1, 2).addresses.remove(0);
    assert_eq!(
        scene.text(),
        "n0 looks for n2 at 10.0.0.9, but n1 reaches it at 10.0.0.2"
    );
}

#[test]
fn limits_of_the_system_are_named() {
    assert_eq!(after(|it| it.of(1).free_inodes = Some(10_000)), "");
    assert_eq!(
        after(|it| it.of(1).rejected_connections = 1),
        "connections-rejected 1"
    );
    let without_inodes = |it: &mut Scene| {
        it.of(1).free_inodes = Some(0);
        it.of(1).store_disk.stalled_ms = Some(9_000);
    };
    assert_eq!(after(without_inodes), "inodes-low 1");
}

#[test]
fn history_is_discarded_only_where_that_helps() {
    let mut scene = Scene::new(3);
    scene.node(1).free_bytes = Some(5 << 20);
    assert_eq!(scene.findings()[0].problem.command, None);
    scene.node(1).db_bytes = 1 << 30;
    assert!(scene.findings()[0].problem.command.is_some());

    let mut scene = Scene::new(3);
    scene.node(1).quota_bytes = 4 << 20;
    scene.cluster.alarms = vec![Alarm {
        member: "1".to_owned(),
        kind: "NOSPACE".to_owned(),
    }];
    let problem = scene.findings().remove(0).problem;
    assert!(
        problem.command.is_none() && problem.fix.contains("larger quota"),
        "{problem:?}"
    );
}

#[test]
fn a_member_tells_of_its_own_machine() {
    let stalled = DiskWaits {
        stalled_ms: Some(4_000),
        slow_ms: None,
    };
    assert_eq!(after(|it| it.of(1).store_disk = stalled), "disk-stalled 1");
    assert_eq!(
        after(|it| it.of(1).log_disk.slow_ms = Some(1_200)),
        "disk-slow 1"
    );
    assert_eq!(
        after(|it| it.of(1).memory_limit_bytes = Some(110 << 20)),
        "memory-low 1"
    );
    assert_eq!(
        after(|it| it.of(1).memory_limit_bytes = Some(120 << 20)),
        ""
    );
    assert_eq!(
        after(|it| it.of(1).throttled_percent = 60),
        "cpu-throttled 1"
    );
    assert_eq!(
        after(|it| it.node(1).free_bytes = Some(300 << 20)),
        "disk-fills-up 1"
    );
    let full = after(|it| {
        it.of(1).log_disk = stalled;
        it.node(1).free_bytes = Some(0);
    });
    assert_eq!(full, "disk-full 1");
}

#[test]
fn the_majority_decides_on_clocks_and_settings() {
    let skewed = after(|it| {
        for (from, to) in [TO_2, FROM_2].concat() {
            it.link(from, to).clock_offset_ms = Some(if from == 2 { 5_000 } else { -5_000 });
        }
    });
    assert_eq!(skewed, "clock-skew 2");
    let with = |values: [&str; 3]| {
        after(|it| {
            for (id, value) in values.into_iter().enumerate() {
                it.of(id)
                    .settings
                    .insert("--flag".to_owned(), value.to_owned());
            }
        })
    };
    assert_eq!(with(["a", "a", "a"]), "");
    assert_eq!(with(["a", "b", "a"]), "settings-differ 1");
    assert_eq!(with(["a", "b", "c"]), "settings-differ ?012");
}

#[test]
fn a_certificate_is_announced_once_its_renewal_is_overdue() {
    for (days, left_days, expected) in [
        (365, 31, ""),
        (365, 30, "certificate-expires 0"),
        (90, 29, ""),
        (90, 20, "certificate-expires 0"),
        (1, 1, "certificate-expires 0"),
        (365, -1, "certificate-invalid 0"),
        (365, 366, "certificate-invalid 0"),
    ] {
        let certificate = Certificate {
            flag: "--cert-file".to_owned(),
            not_before: NOW_S + (left_days - days) * DAY_S,
            not_after: NOW_S + left_days * DAY_S,
        };
        assert_eq!(
            after(|it| it.of(0).certificates.push(certificate)),
            expected,
            "{left_days} of {days}"
        );
    }
}

#[test]
fn the_end_of_the_quota_is_announced() {
    assert_eq!(
        after(|it| it.node(0).db_used_bytes = 850 << 20),
        "quota-fills-up"
    );
    let mut scene = Scene::new(3);
    scene.node(0).db_used_bytes = 400 << 20;
    scene.of(0).growth.store_bytes_per_s = f64::from(1 << 20);
    scene.of(0).growth.observed_ms = 30_000;
    assert_eq!(scene.verdict(), "", "half a minute says nothing about ten");
    scene.of(0).growth.observed_ms = 60_000;
    assert!(
        scene.text().contains(
            "40 % of its quota of 1000 MiB. At the present rate, it will be full in 10 min"
        )
    );
}

#[test]
fn a_standby_is_not_told_to_compact() {
    let mut scene = Scene::new(3);
    scene.node(1).quota_bytes = 1000;
    scene.node(1).db_used_bytes = 900;
    let has_command = |scene: &Scene| {
        let findings = scene.findings();
        let quota = findings.iter().find(|it| it.code == Code::QuotaFillsUp);
        quota.unwrap().problem.command.is_some()
    };
    assert!(has_command(&scene));

    scene.node(1).failing = vec!["standby: it rejects writes".to_owned()];
    assert!(!has_command(&scene));
}

#[test]
fn the_headline_does_not_wait_for_the_space_alarm() {
    let headline = |used_bytes| {
        let mut scene = Scene::new(3);
        scene.node(0).db_used_bytes = used_bytes;
        super::availability(&scene.cluster, &Default::default(), &[])
    };
    assert_eq!(headline(999 << 20), "Reads and writes work");
    assert_eq!(headline(1000 << 20), "Writes are rejected");
}

#[test]
fn history_is_uncompacted_if_no_member_compacts_it() {
    let with = |revisions: [u64; 3]| {
        after(|it| (0..3).for_each(|id| it.of(id).uncompacted_revisions = revisions[id]))
    };
    assert_eq!(with([200_000; 3]), "never-compacted");
    assert_eq!(with([200_000, 0, 200_000]), "");
    assert_eq!(with([500; 3]), "");
}

#[test]
fn the_leader_does_not_know_all_that_is_needed_without_it() {
    let spare = |scene: Scene| tolerance(&scene.case(), 1);
    assert_eq!(spare(Scene::new(3)), 1);
    assert_eq!(spare(Scene::new(3).failing(&[(1, 2)], ProbeFault::Tls)), 0);
    let slow = || Scene::new(3).failing(&[(1, 2)], ProbeFault::Slow);
    assert_eq!(spare(slow()), 1);
    let mut blocked = slow();
    blocked.link(1, 2).is_blocked = true;
    assert_eq!(spare(blocked), 0);
    let mut stalled = Scene::new(3);
    stalled.of(0).log_disk.stalled_ms = Some(4_000);
    assert_eq!(spare(stalled), 0);
}

/// Voters whose logs agree up to revision 102, and continue in a term with the given ID. The first
/// one leads.
fn forked(term_ids: &[u64]) -> Scene {
    let mut scene = Scene::new(term_ids.len());
    for (id, term_id) in term_ids.iter().enumerate() {
        scene.cluster.members[id].peer_urls = vec![format!("http://n{id}:2380")];
        scene.node(id).revision = 103 + id as i64;
        scene.node(id).keys = 5;
        scene.of(id).log = Some(LogReport {
            member_id: id as u64,
            log: Some(log_summary(&[(0, 0), (1, 7), (2, *term_id)], 2)),
            voters: (0..term_ids.len() as u64).collect(),
            has_quorum: id == 0,
            ..LogReport::default()
        });
    }
    scene
}

#[test]
fn a_full_log_is_found_by_its_wording_only_for_an_earlier_release() {
    let reported = |is_log_full| {
        Some(StorageFaults {
            is_log_full,
            is_apply_stalled: false,
        })
    };
    let usual = "log: the disk has been full for 9 s";
    for (faults, check, expected) in [
        (reported(true), "log: any other words", "disk-full 2"),
        (
            reported(false),
            "log: cannot write /mnt/full/wal",
            "member-not-ready 2",
        ),
        (None, usual, "disk-full 2"),
    ] {
        let mut scene = Scene::new(3);
        scene.of(2).storage_faults = faults;
        scene.node(2).failing = vec![check.to_owned()];
        assert_eq!(scene.verdict(), expected, "{check}");
    }
}

#[test]
fn a_fork_is_explained_with_the_commands_for_both_sides() {
    assert_eq!(forked(&[8, 8, 8]).verdict(), "");
    let mut scene = forked(&[8, 8, 9]);
    scene.node(2).failing = vec!["caught_up: it is 9 entries behind".to_owned()];
    assert_eq!(scene.verdict(), "history-forked 2");
    let text = scene.text();
    assert!(
        text.contains("n2 has forked from the history of n0 and n1 after revision 102"),
        "{text}"
    );
    let lines = scene.findings().remove(0).evidence;
    let expected = [
        "n0 and n1 at revision 104: 5 keys, 2 revisions since the fork",
        "n2 at revision 105: 5 keys, 3 revisions since the fork",
        "aside, run `quorate member remove 2` and `quorate member add n2 --peer-urls http://n2:2380`",
        "`quorate recover DATA_DIR --lost 0,1 --into NEW_DIR` on n2",
        "--min-mod-rev 103 ",
    ];
    assert_eq!(lines.len(), expected.len());
    for (line, part) in lines.iter().zip(expected) {
        assert!(line.contains(part), "{line}");
    }
}

#[test]
fn each_of_three_histories_is_a_side_of_its_own() {
    let scene = forked(&[8, 9, 10]);
    assert_eq!(scene.verdict(), "history-forked ?012");
    let text = scene.text();
    assert!(
        text.contains("n1 and n2 has forked from the history of n0 after"),
        "{text}"
    );
    assert!(text.contains("There are 3 histories."), "{text}");
    let lines = scene.findings().remove(0).evidence;
    for (line, kept) in lines[3..6].iter().zip(["n0", "n2", "n1"]) {
        let advice = format!("To keep the data of {kept}: stop all members");
        assert!(line.starts_with(&advice), "{line}");
    }
    assert_eq!(forked(&[8, 8, 8, 9, 10]).verdict(), "history-forked 34");
}

#[test]
fn a_forked_member_is_neither_healthy_nor_silent() {
    for health in ["healthy", "silent", "no_leader", "unstarted"] {
        let mut scene = forked(&[8, 8, 9]);
        scene.cluster.members[2].health = health.to_owned();
        scene.cluster.members[2].silent_for_ms = Some(60_000);
        assert_eq!(scene.verdict(), "history-forked 2");
        let fork = scene.findings().remove(0);
        show_fork(&mut scene.cluster, &fork);
        let members = &scene.cluster.members;
        let shown: Vec<&str> = members.iter().map(|member| &*member.health).collect();
        assert_eq!(shown, ["healthy", "healthy", "impaired"]);
        assert_eq!(members[2].silent_for_ms, None);
        assert_eq!(scene.cluster.summary, "Forked history: 2 of 3 voters agree");
    }
}

#[test]
fn a_member_that_its_side_has_replaced_gives_it_no_majority() {
    let mut scene = forked(&[8, 8, 9]);
    scene.of(1).log.as_mut().unwrap().voters = [1, 2, 3].into();
    assert_eq!(scene.verdict(), "history-forked ?012");
}

#[test]
fn without_a_majority_no_side_of_a_fork_is_blamed_or_removed() {
    let mut scene = forked(&[8, 8, 9]).without(1);
    assert_eq!(scene.verdict(), "history-forked ?02");
    let fork = scene.findings().remove(0);
    let lines = fork.evidence.join("\n");
    assert!(!lines.contains("member remove"), "{lines}");
    assert!(
        lines.contains("--lost 1,2 --into NEW_DIR` on n0"),
        "{lines}"
    );
    show_fork(&mut scene.cluster, &fork);
    assert_eq!(
        scene.cluster.summary,
        "Forked history: no side has a majority of the 3 voters"
    );
}

#[test]
fn a_member_from_before_the_fork_can_give_either_side_its_majority() {
    let mut scene = forked(&[8, 8, 9]);
    scene.of(1).log.as_mut().unwrap().log = Some(log_summary(&[(0, 0), (1, 7)], 1));
    assert_eq!(scene.verdict(), "history-forked ?02");
    let lines = scene.findings().remove(0).evidence;
    for (line, kept, other) in [(&lines[2], 0, 2), (&lines[3], 2, 0)] {
        let advice = format!(
            "To keep the data of n{kept}: stop n{other}, and wait until the others have a leader."
        );
        assert!(line.starts_with(&advice), "{line}");
        assert!(
            line.contains(&format!("`quorate member remove {other}`")),
            "{line}"
        );
    }
}

proptest! {
    /// Whatever happens on the links of a minority, and whoever can be asked.
    #[test]
    fn no_member_of_a_connected_majority_is_blamed(
        voters in prop::sample::select(vec![3_usize, 5, 7]),
        faults in prop::collection::vec((0..3_usize, 0..7_usize, any::<bool>(), 0..6_usize), 0..40),
        unasked in prop::collection::btree_set(0..7_usize, 0..5),
    ) {
        use ProbeFault::*;
        let mut scene = Scene::new(voters);
        for (faulty, other, is_outgoing, kind) in faults {
            let faulty = faulty % (voters / 2);
            let other = other % voters;
            let link = if is_outgoing { (faulty, other) } else { (other, faulty) };
            if faulty != other {
                scene = scene.failing(&[link], [Unreachable, Tls, Unanswered, Slow, DropsLarge, LowBandwidth][kind]);
            }
        }
        let scene = unasked.into_iter().filter(|id| *id < voters).fold(scene, Scene::without);
        for finding in scene.findings() {
            prop_assert!(finding.culprits.iter().all(|id| id.parse::<usize>().unwrap() < voters / 2), "{}", scene.verdict());
        }
    }
}
