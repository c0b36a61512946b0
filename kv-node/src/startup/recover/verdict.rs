//! Decides which survivor is the best, and what may be lost.

use std::collections::BTreeSet;

use kv_process::{numbers, plain::plain};

use super::survivor::Survivor;

/// The decision.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    /// The index of the best survivor.
    pub(super) best: usize,
    /// What may be lost by continuing with it.
    pub(super) loss: Loss,
}

/// What may be lost, and what may be kept without ever having been acknowledged.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Loss {
    /// The names of the other members, if they could acknowledge writes without any of the
    /// survivors. If empty, nothing is lost.
    pub(super) deciders: Vec<String>,
    /// Number of entries after the last one that the survivor knew to be committed.
    pub(super) unacknowledged: u64,
    /// The names of voters whose directories were not given, and that are not named with `--lost`.
    pub(super) unseen: Vec<String>,
}

/// Why the recovery is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Objection {
    #[error(
        "the directories belong to different clusters, {0:x} and {1:x}: specify directories of a single cluster"
    )]
    OtherCluster(u64, u64),
    #[error(
        "the histories of {0} and {1} have forked, so neither has all writes: specify only directories of the side to keep, and list \
         the members of the other side with --lost"
    )]
    Forked(String, String),
    #[error("{0} is given twice")]
    Twice(String),
    #[error("--lost {0}: there is no such member; the voters are {1}")]
    Unknown(String, String),
    #[error("--lost {0}: its data directory is given, so it is not lost")]
    NotLost(String),
    #[error(
        "a quorum could still come back: {0} are enough of the voters ({1}). Start them, and nothing is lost. If some \
         are permanently lost, list them with --lost"
    )]
    QuorumPossible(String, String),
}

/// Compares logs as Raft does: the one with the later last term is more up to date, and with equal
/// terms the longer one. The best log contains every committed entry that any survivor has.
pub(super) fn judge(
    survivors: &[&Survivor],
    lost: &BTreeSet<String>,
) -> Result<Verdict, Objection> {
    let first = survivors[0];
    if let Some(other) = survivors
        .iter()
        .find(|other| other.cluster_id != first.cluster_id)
    {
        return Err(Objection::OtherCluster(first.cluster_id, other.cluster_id));
    }
    let mut given = BTreeSet::new();
    for survivor in survivors {
        if !given.insert(survivor.node_id) {
            return Err(Objection::Twice(plain(&survivor.name)));
        }
    }
    refuse_forks(survivors)?;
    let (best, chosen) = survivors
        .iter()
        .enumerate()
        .max_by_key(|(_, survivor)| (survivor.last, survivor.applied))
        .map_or((0, first), |(best, survivor)| (best, *survivor));
    let name = |id: &u64| match chosen.members.get(id) {
        Some(member) if member.is_started() => plain(&member.name),
        _ => format!("{id:x}"),
    };
    let names = |ids: &BTreeSet<u64>| {
        let mut names: Vec<String> = ids.iter().map(name).collect();
        names.sort();
        names
    };
    let voters: BTreeSet<u64> = chosen.configs.iter().flatten().copied().collect();
    let mut gone = BTreeSet::new();
    for lost in lost.iter().map(plain) {
        let ids = || chosen.members.keys();
        // While a member's disk is being replaced, its old and its new ID have the same name.
        let named = |text: &str| -> BTreeSet<u64> {
            ids().filter(|id| name(id) == text).copied().collect()
        };
        let with_id = ids()
            .copied()
            .filter(|id| numbers::id(&lost) == Some(*id))
            .collect();
        let matches = [named(&lost), named(lost.trim()), with_id];
        match matches.into_iter().find(|found| !found.is_empty()) {
            None => return Err(Objection::Unknown(lost, names(&voters).join(", "))),
            Some(found) if found.is_subset(&given) => return Err(Objection::NotLost(lost)),
            Some(found) => gone.extend(found.difference(&given).copied()),
        }
    }

    // A fenced member has its data, but never starts again.
    let fenced = survivors.iter().filter(|survivor| survivor.is_fenced);
    gone.extend(fenced.map(|survivor| survivor.node_id));
    let back: BTreeSet<u64> = voters.difference(&gone).copied().collect();
    let is_quorum = |ids: &BTreeSet<u64>| {
        let counts = |config: &BTreeSet<u64>| config.intersection(ids).count() > config.len() / 2;
        chosen.configs.iter().all(counts)
    };
    if is_quorum(&back) {
        return Err(Objection::QuorumPossible(
            names(&back).join(", "),
            names(&voters).join(", "),
        ));
    }
    let others: BTreeSet<u64> = voters.difference(&given).copied().collect();
    let unseen: BTreeSet<u64> = others.difference(&gone).copied().collect();
    let deciders = if is_quorum(&others) {
        names(&others)
    } else {
        Vec::new()
    };
    Ok(Verdict {
        best,
        loss: Loss {
            deciders,
            unacknowledged: chosen.last.index.saturating_sub(chosen.applied),
            unseen: names(&unseen),
        },
    })
}

/// After a fork, the later or longer log need not contain the other one, so the operator has to
/// choose.
fn refuse_forks(survivors: &[&Survivor]) -> Result<(), Objection> {
    for (one, other) in survivors
        .iter()
        .flat_map(|one| survivors.iter().map(move |other| (one, other)))
    {
        let logs = one.log.as_ref().zip(other.log.as_ref());
        if logs.is_some_and(|(one, other)| one.conflicts_with(other)) {
            return Err(Objection::Forked(plain(&one.name), plain(&other.name)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, path::PathBuf, time::SystemTime};

    use kv_wal::Position;

    use super::*;
    use crate::format::types::{Member, log_summary::tests::summary};

    fn survivor(node_id: u64, term: u64, index: u64, configs: &[&[u64]]) -> Survivor {
        let member = |id: &u64| {
            let name = format!("n{id}");
            (
                *id,
                Member {
                    name,
                    ..Member::default()
                },
            )
        };
        Survivor {
            path: PathBuf::from(format!("/n{node_id}")),
            name: format!("n{node_id}"),
            node_id,
            cluster_id: 7,
            is_fenced: false,
            term,
            last: Position { term, index },
            applied: 90,
            log: None,
            revision: 5,
            written: SystemTime::UNIX_EPOCH,
            configs: configs
                .iter()
                .map(|config| config.iter().copied().collect())
                .collect(),
            members: configs
                .iter()
                .flat_map(|config| config.iter().map(member))
                .collect::<BTreeMap<_, _>>(),
        }
    }

    fn judged(survivors: &[Survivor], lost: &[&str]) -> Result<Verdict, String> {
        let survivors: Vec<&Survivor> = survivors.iter().collect();
        let lost = lost.iter().map(|name| (*name).to_owned()).collect();
        judge(&survivors, &lost).map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn the_most_advanced_log_is_the_best() {
        const FIVE: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        let of = |ends: [(u64, u64); 2]| {
            let [one, two] = ends;
            let survivors = [
                survivor(1, one.0, one.1, FIVE),
                survivor(2, two.0, two.1, FIVE),
            ];
            judged(&survivors, &["n3", "n4", "n5"]).unwrap()
        };
        assert_eq!(of([(3, 100), (3, 120)]).best, 1);
        assert_eq!(of([(4, 95), (3, 120)]).best, 0, "the term counts first");
        let verdict = of([(3, 100), (3, 120)]);
        assert_eq!(verdict.loss.unacknowledged, 30);
        assert_eq!(verdict.loss.deciders, ["n3", "n4", "n5"]);
        assert!(verdict.loss.unseen.is_empty());
    }

    #[test]
    fn fenced_members_cannot_bring_a_quorum_back() {
        let fenced = [2, 3].map(|id| Survivor {
            is_fenced: true,
            ..survivor(id, 3, 100 + id, &[&[1, 2, 3]])
        });
        assert_eq!(judged(&fenced, &["n1"]).unwrap().best, 1);
    }

    #[test]
    fn a_lost_name_includes_all_members_with_that_name() {
        let mut one = survivor(1, 3, 100, &[&[1, 3, 4]]);
        let learner = one.members[&3].clone();
        one.members.insert(2, learner);
        assert_eq!(
            judged(&[one], &["n3", "n4"]).unwrap().loss.deciders,
            ["n3", "n4"]
        );
    }

    #[test]
    fn refuses_to_choose_between_two_histories() {
        const FIVE: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        let with_term_ids = |ids: [u64; 2]| {
            let survivors = [0, 1].map(|side| Survivor {
                log: Some(summary(&[(0, 0), (3, ids[side])], 1)),
                ..survivor(1 + side as u64, 3, 1, FIVE)
            });
            judged(&survivors, &["n3", "n4", "n5"])
        };
        assert!(with_term_ids([7, 7]).is_ok());
        let refused = with_term_ids([7, 8]).unwrap_err();
        assert!(
            refused.contains("the histories of n1 and n2 have forked"),
            "{refused}"
        );
    }

    #[test]
    fn refuses_while_a_quorum_could_come_back() {
        const THREE: &[&[u64]] = &[&[1, 2, 3]];
        let one = survivor(1, 3, 100, THREE);
        let two = survivor(2, 3, 100, THREE);
        let alone = std::slice::from_ref(&one);
        let refused = judged(alone, &[]).unwrap_err();
        assert!(
            refused.contains("n1, n2, n3 are enough of the voters"),
            "{refused}"
        );
        let refused = judged(alone, &["n2"]).unwrap_err();
        assert!(
            refused.contains("n1, n3 are enough of the voters"),
            "{refused}"
        );
        let refused = judged(&[one.clone(), two.clone()], &["n3"]).unwrap_err();
        assert!(refused.contains("Start them"), "{refused}");
        assert_eq!(
            judged(alone, &["n2", "n3"]).unwrap().loss.deciders,
            ["n2", "n3"]
        );
        assert_eq!(
            judged(alone, &["2", "n3"]).unwrap().best,
            0,
            "an ID can be used as a name"
        );

        let refused = judged(alone, &["n9"]).unwrap_err();
        assert!(
            refused.contains("no such member; the voters are n1, n2, n3"),
            "{refused}"
        );
        let refused = judged(alone, &["n1", "n2"]).unwrap_err();
        assert!(refused.contains("it is not lost"), "{refused}");
        let stranger = Survivor {
            cluster_id: 8,
            ..two
        };
        let refused = judged(&[one.clone(), stranger], &["n3"]).unwrap_err();
        assert!(refused.contains("different clusters"), "{refused}");
        let refused = judged(&[one.clone(), one.clone()], &["n3"]).unwrap_err();
        assert!(refused.contains("given twice"), "{refused}");
    }

    #[test]
    fn lost_members_are_named_as_they_are_printed() {
        const ID: u64 = 0x8e9e_05c5_2164_694d;
        let mut alone = [survivor(1, 3, 100, &[&[1, 2, ID]])];
        alone[0].members.get_mut(&ID).unwrap().name = "a\x1b\n".to_owned();
        for lost in [
            "a\x1b\n",
            r"a\x1b\n",
            "8e9e05c52164694d",
            "10276657743932975437",
        ] {
            let verdict = judged(&alone, &[lost, " n2"]).unwrap();
            assert_eq!(verdict.loss.deciders, [r"a\x1b\n", "n2"], "{lost}");
        }
    }

    #[test]
    fn half_of_an_even_cluster_loses_nothing() {
        const FOUR: &[&[u64]] = &[&[1, 2, 3, 4]];
        let half = [survivor(1, 3, 100, FOUR), survivor(2, 3, 90, FOUR)];
        let verdict = judged(&half, &["n3", "n4"]).unwrap();
        assert!(
            verdict.loss.deciders.is_empty(),
            "two of four cannot acknowledge anything alone"
        );
        let five = [survivor(1, 3, 100, &[&[1, 2, 3, 4, 5]])];
        let verdict = judged(&five, &["n3", "n4", "n5"]).unwrap();
        assert_eq!(verdict.loss.unseen, ["n2"]);
    }

    #[test]
    fn both_sets_of_a_change_count() {
        let joint = [survivor(1, 3, 100, &[&[1, 2, 3], &[1, 4, 5]])];
        // 1 and 2 are a quorum of the first set, but not of the second.
        assert!(judged(&joint, &["n3", "n4", "n5"]).is_ok());
        assert!(
            judged(&joint, &["n3", "n5"])
                .unwrap_err()
                .contains("n1, n2, n4")
        );
    }
}
