//! Decides which survivor is the best, and what may be lost.
//!
//! A survivor is a stopped member whose data directory is given to `quorate recover`. It is fenced
//! if it knows that the cluster has continued without it.

use std::collections::BTreeSet;

use kv_process::{numbers::parse_id, plain::escape_controls};

use super::survivor::Survivor;

/// The survivor from which the new cluster is created.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SurvivorSelection {
    /// The index of the best survivor.
    pub(super) best_index: usize,
    /// What may be lost by continuing with it.
    pub(super) loss: PossibleLoss,
}

/// What may be lost, and what may be kept without ever having been acknowledged.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PossibleLoss {
    /// The names of the other members, if they could acknowledge writes without any of the
    /// survivors. If empty, nothing is lost.
    pub(super) quorum_without_survivors: Vec<String>,
    /// Number of entries after the last one that the survivor knew to be committed.
    pub(super) possibly_unacknowledged_entries: u64,
    /// The names of voters whose directories were not given, and that are not named with `--lost`.
    pub(super) unchecked_voters: Vec<String>,
}

/// Why the recovery is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Objection {
    #[error(
        "the directories belong to different clusters, {0:x} and {1:x}: specify directories of a single cluster"
    )]
    DifferentClusters(u64, u64),
    #[error(
        "the histories of {0} and {1} have forked, so neither has all writes: specify only directories of the side to keep, and list \
         the members of the other side with --lost"
    )]
    Forked(String, String),
    #[error("{0} is given twice")]
    DuplicateMember(String),
    #[error("--lost {0}: there is no such member; the voters are {1}")]
    UnknownLostMember(String, String),
    #[error("--lost {0}: its data directory is given, so it is not lost")]
    LostMemberIsSurvivor(String),
    #[error(
        "a quorum could still come back: {0} are enough of the voters ({1}). Start them, and nothing is lost. If some \
         are permanently lost, list them with --lost"
    )]
    QuorumPossible(String, String),
}

/// Compares logs as Raft does: the one with the later last term is more up to date, and with equal
/// terms the longer one. The best log contains every committed entry that any survivor has.
pub(super) fn select_best(
    survivors: &[&Survivor],
    lost: &BTreeSet<String>,
) -> Result<SurvivorSelection, Objection> {
    let first = survivors[0];
    if let Some(other) = survivors
        .iter()
        .find(|other| other.cluster_id != first.cluster_id)
    {
        return Err(Objection::DifferentClusters(
            first.cluster_id,
            other.cluster_id,
        ));
    }

    let mut survivor_ids = BTreeSet::new();
    for survivor in survivors {
        if !survivor_ids.insert(survivor.node_id) {
            return Err(Objection::DuplicateMember(escape_controls(&survivor.name)));
        }
    }
    reject_forks(survivors)?;

    let best_index = (0..survivors.len())
        .max_by_key(|&index| {
            (
                survivors[index].last_position,
                survivors[index].applied_index,
            )
        })
        .unwrap_or(0);
    let selected = survivors[best_index];
    // There are two sets of voters during a membership change (joint consensus), otherwise one.
    let voters: BTreeSet<u64> = selected.voter_sets.iter().flatten().copied().collect();

    let mut lost_ids = resolve_lost_ids(lost, selected, &voters, &survivor_ids)?;

    // A fenced member has its data, but never starts again.
    let fenced = survivors.iter().filter(|survivor| survivor.is_fenced);
    lost_ids.extend(fenced.map(|survivor| survivor.node_id));

    let remaining_voters: BTreeSet<u64> = voters.difference(&lost_ids).copied().collect();
    if is_quorum(&remaining_voters, &selected.voter_sets) {
        return Err(Objection::QuorumPossible(
            selected.member_names(&remaining_voters).join(", "),
            selected.member_names(&voters).join(", "),
        ));
    }

    // If the voters whose directories were not given form a quorum, they may have committed writes
    // that no survivor has.
    let absent_voters: BTreeSet<u64> = voters.difference(&survivor_ids).copied().collect();
    let unchecked_ids: BTreeSet<u64> = absent_voters.difference(&lost_ids).copied().collect();
    let quorum_without_survivors = if is_quorum(&absent_voters, &selected.voter_sets) {
        selected.member_names(&absent_voters)
    } else {
        Vec::new()
    };
    let last_index = selected.last_position.index;
    let loss = PossibleLoss {
        quorum_without_survivors,
        possibly_unacknowledged_entries: last_index.saturating_sub(selected.applied_index),
        unchecked_voters: selected.member_names(&unchecked_ids),
    };
    Ok(SurvivorSelection { best_index, loss })
}

/// The IDs of the members that `--lost` names, in the membership of the selected survivor.
fn resolve_lost_ids(
    lost: &BTreeSet<String>,
    selected: &Survivor,
    voters: &BTreeSet<u64>,
    survivor_ids: &BTreeSet<u64>,
) -> Result<BTreeSet<u64>, Objection> {
    let mut lost_ids = BTreeSet::new();
    for name_or_id in lost.iter().map(escape_controls) {
        let ids = find_members(selected, &name_or_id);
        if ids.is_empty() {
            let voter_names = selected.member_names(voters).join(", ");
            return Err(Objection::UnknownLostMember(name_or_id, voter_names));
        }
        // If a survivor shares its name with other members, the name refers to the others.
        if ids.is_subset(survivor_ids) {
            return Err(Objection::LostMemberIsSurvivor(name_or_id));
        }
        lost_ids.extend(ids.difference(survivor_ids).copied());
    }
    Ok(lost_ids)
}

/// The members that a value of `--lost` refers to. There can be several: while a member's disk is
/// being replaced, its old and its new ID have the same name.
fn find_members(survivor: &Survivor, name_or_id: &str) -> BTreeSet<u64> {
    let member_ids = survivor.members.keys().copied();

    // A name can begin or end with a space, so the exact value is tried first.
    for name in [name_or_id, name_or_id.trim()] {
        let ids: BTreeSet<u64> = member_ids
            .clone()
            .filter(|id| survivor.member_name(*id) == name)
            .collect();
        if !ids.is_empty() {
            return ids;
        }
    }

    member_ids
        .filter(|id| parse_id(name_or_id) == Some(*id))
        .collect()
}

/// Whether `ids` include a majority of each set of voters.
fn is_quorum(ids: &BTreeSet<u64>, voter_sets: &[BTreeSet<u64>]) -> bool {
    voter_sets
        .iter()
        .all(|voters| voters.intersection(ids).count() > voters.len() / 2)
}

/// After a fork, the later or longer log need not contain the other one, so the operator has to
/// choose.
fn reject_forks(survivors: &[&Survivor]) -> Result<(), Objection> {
    for left in survivors {
        for right in survivors {
            if let Some(left_log) = &left.log_summary
                && let Some(right_log) = &right.log_summary
                && left_log.conflicts_with(right_log)
            {
                return Err(Objection::Forked(
                    escape_controls(&left.name),
                    escape_controls(&right.name),
                ));
            }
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

    /// A survivor named `n<node_id>` whose log ends at `term` and `index`, and whose store has
    /// applied entry 90.
    fn survivor(node_id: u64, term: u64, index: u64, voter_sets: &[&[u64]]) -> Survivor {
        let mut members = BTreeMap::new();
        for id in voter_sets.concat() {
            let member = Member {
                name: format!("n{id}"),
                ..Member::default()
            };
            members.insert(id, member);
        }

        Survivor {
            path: PathBuf::from(format!("/n{node_id}")),
            name: format!("n{node_id}"),
            node_id,
            cluster_id: 7,
            is_fenced: false,
            term,
            last_position: Position { term, index },
            applied_index: 90,
            log_summary: None,
            revision: 5,
            last_written_at: SystemTime::UNIX_EPOCH,
            voter_sets: voter_sets
                .iter()
                .map(|config| config.iter().copied().collect())
                .collect(),
            members,
        }
    }

    fn try_select(survivors: &[Survivor], lost: &[&str]) -> Result<SurvivorSelection, String> {
        let survivors: Vec<&Survivor> = survivors.iter().collect();
        let lost = lost.iter().map(|name| (*name).to_owned()).collect();
        select_best(&survivors, &lost).map_err(|error| error.to_string())
    }

    #[test]
    fn the_most_advanced_log_is_the_best() {
        const FIVE_VOTERS: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        let select_by_log_ends = |log_ends: [(u64, u64); 2]| {
            let [(term_1, index_1), (term_2, index_2)] = log_ends;
            let survivors = [
                survivor(1, term_1, index_1, FIVE_VOTERS),
                survivor(2, term_2, index_2, FIVE_VOTERS),
            ];
            try_select(&survivors, &["n3", "n4", "n5"]).unwrap()
        };

        assert_eq!(select_by_log_ends([(3, 100), (3, 120)]).best_index, 1);
        assert_eq!(
            select_by_log_ends([(4, 95), (3, 120)]).best_index,
            0,
            "the term counts first"
        );

        let selection = select_by_log_ends([(3, 100), (3, 120)]);
        assert_eq!(selection.loss.possibly_unacknowledged_entries, 30);
        assert_eq!(selection.loss.quorum_without_survivors, ["n3", "n4", "n5"]);
        assert!(selection.loss.unchecked_voters.is_empty());
    }

    #[test]
    fn fenced_members_cannot_bring_a_quorum_back() {
        let fenced = [2, 3].map(|id| Survivor {
            is_fenced: true,
            ..survivor(id, 3, 100 + id, &[&[1, 2, 3]])
        });
        assert_eq!(try_select(&fenced, &["n1"]).unwrap().best_index, 1);
    }

    #[test]
    fn a_lost_name_includes_all_members_with_that_name() {
        let mut n1 = survivor(1, 3, 100, &[&[1, 3, 4]]);
        let learner = n1.members[&3].clone();
        n1.members.insert(2, learner);

        assert_eq!(
            try_select(&[n1], &["n3", "n4"])
                .unwrap()
                .loss
                .quorum_without_survivors,
            ["n3", "n4"]
        );
    }

    #[test]
    fn refuses_to_choose_between_two_histories() {
        const FIVE_VOTERS: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        const COMMIT_INDEX: u64 = 1;
        // Each leader draws a random ID for its term. Both logs have committed entry 1 in term 3,
        // so they have forked if these IDs differ.
        let with_term_ids = |ids: [u64; 2]| {
            let survivors = [0, 1].map(|side| Survivor {
                log_summary: Some(summary(&[(0, 0), (3, ids[side])], COMMIT_INDEX)),
                ..survivor(1 + side as u64, 3, 1, FIVE_VOTERS)
            });
            try_select(&survivors, &["n3", "n4", "n5"])
        };

        assert!(with_term_ids([7, 7]).is_ok());
        let error = with_term_ids([7, 8]).unwrap_err();
        assert!(
            error.contains("the histories of n1 and n2 have forked"),
            "{error}"
        );
    }

    #[test]
    fn refuses_while_a_quorum_could_come_back() {
        const THREE_VOTERS: &[&[u64]] = &[&[1, 2, 3]];
        let n1 = survivor(1, 3, 100, THREE_VOTERS);
        let n2 = survivor(2, 3, 100, THREE_VOTERS);
        let sole_survivor = std::slice::from_ref(&n1);

        let error = try_select(sole_survivor, &[]).unwrap_err();
        assert!(
            error.contains("n1, n2, n3 are enough of the voters"),
            "{error}"
        );

        let error = try_select(sole_survivor, &["n2"]).unwrap_err();
        assert!(error.contains("n1, n3 are enough of the voters"), "{error}");

        let error = try_select(&[n1.clone(), n2.clone()], &["n3"]).unwrap_err();
        assert!(error.contains("Start them"), "{error}");

        assert_eq!(
            try_select(sole_survivor, &["n2", "n3"])
                .unwrap()
                .loss
                .quorum_without_survivors,
            ["n2", "n3"]
        );
        assert_eq!(
            try_select(sole_survivor, &["2", "n3"]).unwrap().best_index,
            0,
            "an ID can be used as a name"
        );

        let error = try_select(sole_survivor, &["n9"]).unwrap_err();
        assert!(
            error.contains("no such member; the voters are n1, n2, n3"),
            "{error}"
        );

        let error = try_select(sole_survivor, &["n1", "n2"]).unwrap_err();
        assert!(error.contains("it is not lost"), "{error}");

        let foreign_survivor = Survivor {
            cluster_id: 8,
            ..n2
        };
        let error = try_select(&[n1.clone(), foreign_survivor], &["n3"]).unwrap_err();
        assert!(error.contains("different clusters"), "{error}");

        let error = try_select(&[n1.clone(), n1.clone()], &["n3"]).unwrap_err();
        assert!(error.contains("given twice"), "{error}");
    }

    #[test]
    fn lost_members_are_named_as_they_are_printed() {
        const ID: u64 = 0x8e9e_05c5_2164_694d;
        let mut sole_survivor = [survivor(1, 3, 100, &[&[1, 2, ID]])];
        sole_survivor[0].members.get_mut(&ID).unwrap().name = "a\x1b\n".to_owned();

        for lost in [
            "a\x1b\n",
            r"a\x1b\n",
            "8e9e05c52164694d",
            "10276657743932975437",
        ] {
            let selection = try_select(&sole_survivor, &[lost, " n2"]).unwrap();
            assert_eq!(
                selection.loss.quorum_without_survivors,
                [r"a\x1b\n", "n2"],
                "{lost}"
            );
        }
    }

    #[test]
    fn half_of_an_even_cluster_loses_nothing() {
        const FOUR_VOTERS: &[&[u64]] = &[&[1, 2, 3, 4]];
        let half = [
            survivor(1, 3, 100, FOUR_VOTERS),
            survivor(2, 3, 90, FOUR_VOTERS),
        ];
        let selection = try_select(&half, &["n3", "n4"]).unwrap();
        assert!(
            selection.loss.quorum_without_survivors.is_empty(),
            "two of four cannot acknowledge anything alone"
        );

        let one_of_five = [survivor(1, 3, 100, &[&[1, 2, 3, 4, 5]])];
        let selection = try_select(&one_of_five, &["n3", "n4", "n5"]).unwrap();
        assert_eq!(selection.loss.unchecked_voters, ["n2"]);
    }

    #[test]
    fn quorum_in_joint_consensus_needs_both_voter_sets() {
        let joint = [survivor(1, 3, 100, &[&[1, 2, 3], &[1, 4, 5]])];
        // 1 and 2 are a quorum of the first set, but not of the second.
        assert!(try_select(&joint, &["n3", "n4", "n5"]).is_ok());
        assert!(
            try_select(&joint, &["n3", "n5"])
                .unwrap_err()
                .contains("n1, n2, n4")
        );
    }
}
