//! Corrupts files. A cluster of three repairs itself. A single node serves the intact records, or
//! refuses to run and needs `salvage`. No node may return wrong data.
//!
//! A sweep runs every case on one cluster, whose `ledger` has the expected contents. An image is a
//! saved data directory. `salvage` makes a backup from what is still readable.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::fixture::{SweepCluster, error_text};
use super::harm::{
    Corruption, FILE_END_PERMILLE, FILE_MIDDLE_PERMILLE, FILE_START_PERMILLE, damaged_keys,
    stored_keys,
};
use super::image::{file_kind, read_value_files};
use super::ledger::{Item, read_keys, read_leases_and_users};
use super::prepared::{BaseState, SweepFixture};
use super::{CaseResult, Outcome, salvage, seeded_random};

pub(super) const VALUE_FILE: &str = "store/generation-N/values/N.values";
pub(super) const LOG_FILE: &str = "wal/N.wal";

/// The state of the nodes when the damage happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeState {
    Stopped,
    Killed,
    Running,
}

pub(super) struct CorruptionCase {
    pub(super) node_state: NodeState,
    /// For each member in order, the kind of file that is damaged, and how. Members beyond the end
    /// stay intact. A kind is a path with `N` in place of each number.
    pub(super) corruptions: Vec<(String, Corruption)>,
}

impl CorruptionCase {
    pub(super) fn new(node_state: NodeState, corruptions: &[(&str, Corruption)]) -> CorruptionCase {
        let corruptions = corruptions
            .iter()
            .map(|(kind, corruption)| ((*kind).to_owned(), *corruption));
        CorruptionCase {
            node_state,
            corruptions: corruptions.collect(),
        }
    }
}

impl fmt::Display for CorruptionCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let corruptions: Vec<_> = self
            .corruptions
            .iter()
            .map(|(kind, corruption)| format!("{kind} {corruption:?}"))
            .collect();
        f.write_str(&corruptions.join(", "))
    }
}

/// Whether `kind` is a value file or a directory that contains them. Everything else in the store
/// has a second copy on the same node.
fn contains_values(kind: &str) -> bool {
    VALUE_FILE.starts_with(kind)
}

/// Each corruption for each kind of file and directory that the nodes have.
pub(super) async fn list_cases(
    fixture: &mut SweepFixture,
    node_state: NodeState,
) -> CaseResult<Vec<CorruptionCase>> {
    let prepared = fixture.get_or_prepare(BaseState::Stopped).await?;
    let image = &prepared.images[0];
    let is_single_node = prepared.images.len() == 1;
    let kinds: BTreeMap<_, _> = image
        .paths()
        .iter()
        .map(|path| (file_kind(path), image.is_directory(path)))
        .collect();

    let mut single_corruptions = Vec::new();
    for (kind, is_directory) in &kinds {
        // After a kill, a single node's log has the only copy of the last writes, and
        // `damaged_keys` cannot name those.
        let is_tested = match node_state {
            NodeState::Stopped => true,
            NodeState::Killed => !is_single_node || kind.starts_with("store"),
            NodeState::Running => kind.starts_with("store"),
        };
        // A single node that has lost its whole store has no values left to serve.
        let destroys_whole_store = is_single_node && "store/generation-N".starts_with(kind);
        if is_tested && !destroys_whole_store {
            single_corruptions.extend(
                applicable_corruptions(kind, *is_directory, node_state)
                    .into_iter()
                    .map(|corruption| (kind.as_str(), corruption)),
            );
        }
    }

    let mut cases: Vec<_> = single_corruptions
        .iter()
        .map(|single| CorruptionCase::new(node_state, &[*single]))
        .collect();
    if !is_single_node {
        for (kind, corruption) in single_corruptions
            .into_iter()
            .filter(|(kind, _)| kind.starts_with("store"))
        {
            // Damage a different large value on each of the other two members. Between them, they
            // still have an intact copy of everything that the first member loses.
            let random_offset = seeded_random((kind, format!("{corruption:?}"))) % 6;
            let second_member_value = 6 + random_offset;
            let third_member_value = 9 + random_offset;
            cases.push(CorruptionCase::new(
                node_state,
                &[
                    (kind, corruption),
                    (VALUE_FILE, Corruption::Value(second_member_value)),
                    (VALUE_FILE, Corruption::Value(third_member_value)),
                ],
            ));
            // Each member can rebuild such a file itself, so all three may lose it at once.
            if !contains_values(kind) {
                cases.push(CorruptionCase::new(node_state, &[(kind, corruption); 3]));
            }
        }
    }
    Ok(cases)
}

fn applicable_corruptions(
    kind: &str,
    is_directory: bool,
    node_state: NodeState,
) -> Vec<Corruption> {
    let mut corruptions = Vec::new();
    // Only the existence of these files matters.
    let is_marker = kind.ends_with("LOCK") || kind.ends_with("COMPLETE");
    if node_state != NodeState::Running {
        corruptions.push(Corruption::Missing);
        if !is_marker {
            // `Older` replaces the file with its copy from after the first few writes.
            corruptions.extend([Corruption::Empty, Corruption::Older]);
        }
    }

    if !is_directory && !is_marker {
        corruptions.extend([
            Corruption::Truncated(FILE_MIDDLE_PERMILLE),
            Corruption::Truncated(FILE_END_PERMILLE),
            Corruption::Bit(FILE_START_PERMILLE),
            Corruption::Bit(FILE_END_PERMILLE),
        ]);
        // Also flip one bit at a random position in each quarter of the file.
        corruptions.extend(
            (0..4).map(|quarter| {
                Corruption::Bit(250 * quarter + seeded_random((kind, quarter)) % 250)
            }),
        );
    }

    if [VALUE_FILE, LOG_FILE].contains(&kind) {
        let large_value_index = 12;
        corruptions.push(Corruption::Value(large_value_index));
    }
    corruptions
}

/// Resets the cluster, applies the corruptions of a case, and checks how the nodes recover.
pub(super) async fn run(fixture: &mut SweepFixture, case: &CorruptionCase) -> CaseResult<Outcome> {
    let older_state = fixture.get_or_prepare(BaseState::Older).await?;
    let base = if case.node_state == NodeState::Killed {
        BaseState::Killed
    } else {
        BaseState::Stopped
    };
    fixture.reset(base).await?;

    let sweep_cluster = &mut fixture.sweep_cluster;
    let files_before = read_value_files(&sweep_cluster.data_dir(0));
    if case.node_state == NodeState::Running {
        sweep_cluster.start(&sweep_cluster.all_nodes());
        sweep_cluster.wait_until_ready().await?;
    }

    for (index, (kind, corruption)) in case.corruptions.iter().enumerate() {
        if !corruption.apply(
            &sweep_cluster.data_dir(index),
            kind,
            &older_state.images[index],
            &sweep_cluster.ledger,
        ) {
            // The member has no file to which this corruption applies, so nothing is tested.
            return Ok(Outcome::NotReached);
        }
    }

    let kind = &case.corruptions[0].0;
    if sweep_cluster.all_nodes().len() > 1 {
        return Box::pin(check_cluster_repair(sweep_cluster, kind)).await;
    }

    let files_after = read_value_files(&sweep_cluster.data_dir(0));
    let mut damaged = BTreeSet::new();
    if contains_values(kind) {
        damaged = damaged_keys(&sweep_cluster.ledger, &files_before, &files_after);
    }
    let stored = stored_keys(&sweep_cluster.ledger, &files_after);
    Box::pin(check_single_node_recovery(
        sweep_cluster,
        kind,
        &damaged,
        &stored,
    ))
    .await
}

/// Checks that three nodes serve everything after `kind` was damaged on the first one. They are
/// started twice, to show that the repair lasts.
async fn check_cluster_repair(sweep_cluster: &mut SweepCluster, kind: &str) -> CaseResult<Outcome> {
    for _ in 0..2 {
        sweep_cluster.start(&sweep_cluster.all_nodes());
        let result = sweep_cluster.verify().await;
        // A member without its log or identity may refuse to run: it could contradict votes and
        // acknowledgements that it lost.
        let has_first_member_exited = sweep_cluster.cluster.running() == [1, 2];
        if !kind.starts_with("store") && has_first_member_exited {
            return sweep_cluster
                .verify()
                .await
                .map(|()| Outcome::MemberRefuses);
        }
        result?;
        sweep_cluster.kill(&sweep_cluster.all_nodes());
    }
    Ok(Outcome::Whole)
}

/// Checks that a single node either serves the intact keys or refuses to run, and that `salvage`
/// recovers them unless the node serves everything.
///
/// `damaged` has the keys that may be lost. `stored` has those whose values were still in the files
/// after the damage, and which the node must not destroy.
async fn check_single_node_recovery(
    sweep_cluster: &mut SweepCluster,
    kind: &str,
    damaged: &BTreeSet<Item>,
    stored: &BTreeSet<String>,
) -> CaseResult<Outcome> {
    // `None` if the node refuses to run.
    let mut serving_outcome = None;
    // Start the node twice, because a supervisor would restart it after any failure.
    for _ in 0..2 {
        sweep_cluster.start(&[0]);
        serving_outcome = check_served_keys(sweep_cluster, damaged).await?;
        sweep_cluster.kill(&[0]);
    }

    // The node has lost nothing, so it only remains to check that it accepts a write.
    if serving_outcome == Some(Outcome::Whole) {
        sweep_cluster.start(&[0]);
        sweep_cluster.wait_until_ready().await?;
        return sweep_cluster.write(1).await.map(|()| Outcome::Whole);
    }

    let remaining = stored_keys(
        &sweep_cluster.ledger,
        &read_value_files(&sweep_cluster.data_dir(0)),
    );
    if !remaining.is_superset(stored) {
        return Err(format!(
            "DESTROYED {} of {} values",
            stored.difference(&remaining).count(),
            stored.len()
        ));
    }

    // A node may refuse to run only if the damaged data has no second copy, and must then point to
    // `salvage`.
    if serving_outcome.is_none() {
        let log = sweep_cluster.cluster.nodes[0].log();
        let reason = log.lines().last().unwrap_or_default();
        if kind.starts_with("store") && !contains_values(kind) {
            return Err(format!("refuses although there is a second copy: {reason}"));
        }
        if !log.contains("quorate salvage") {
            return Err(format!("refuses without naming salvage: {reason}"));
        }
    }

    let salvage_outcome = salvage::salvage_and_verify(sweep_cluster, damaged).await?;
    Ok(serving_outcome.unwrap_or(salvage_outcome))
}

/// Reads each key from a single node. Only `damaged` keys may be unreadable, and no key may be
/// wrong. Returns `Whole` if all are readable, `ServesRest` if not, and `None` if the node exits.
async fn check_served_keys(
    sweep_cluster: &mut SweepCluster,
    damaged: &BTreeSet<Item>,
) -> CaseResult<Option<Outcome>> {
    let client = sweep_cluster.cluster.client();
    let read_intact_keys = async |sweep_cluster: &mut SweepCluster| {
        let mut actual = read_leases_and_users(&client).await.map_err(error_text)?;
        let mut unreadable = BTreeSet::new();
        for (key, _) in sweep_cluster.ledger.keys() {
            let item = Item::Key(key.to_owned());
            let no_range_end = "";
            match read_keys(&client, key, no_range_end).await {
                Ok(found) => actual.extend(found),
                Err(_) if damaged.contains(&item) => unreadable.extend([item]),
                Err(error) => return Err(format!("{key}: {error}")),
            }
        }
        Ok((actual, unreadable))
    };

    let result = async {
        sweep_cluster.wait_until_ready().await?;
        sweep_cluster
            .retry("the intact keys", read_intact_keys)
            .await
    };
    let (actual, unreadable) = match Box::pin(result).await {
        Err(_) if !sweep_cluster.is_alive(0) => return Ok(None),
        result => result?,
    };

    let mismatches = &sweep_cluster.ledger.differences(&actual) - &unreadable;
    if !mismatches.is_empty() {
        return Err(format!("WRONG ANSWER for {mismatches:?}"));
    }
    Ok(Some(if unreadable.is_empty() {
        Outcome::Whole
    } else {
        Outcome::ServesRest
    }))
}
