//! The short disk sweep: cases whose fault occurs in every run, however busy the machine is.
//!
//! A sweep tries one disk fault after another on real nodes. A `Phase` is what the nodes do
//! meanwhile, such as installing a snapshot, and a `FaultPoint` is the file operation that fails.
//!
//! `Corruption::Bit` flips a bit at a position in the file, `Value` flips one in the stored value
//! with that index, and `Older` replaces the file with an earlier copy.

use quorate_harness::{Fault, FaultPoint};

use super::damage::{self, CorruptionCase, LOG_FILE, NodeState, VALUE_FILE};
use super::fixture::step_timeout;
use super::harm::{Corruption, FILE_MIDDLE_PERMILLE, FILE_START_PERMILLE};
use super::phase::Phase;
use super::prepared::SweepFixture;
use super::{Outcome, operations};

// Paths in a data directory, with `N` in place of each number.
const SLED_FILE: &str = "store/generation-N/index-N/db";
const SLED_SNAPSHOT_FILE: &str = "store/generation-N/index-N/snap.N.generating";
const COMPLETE_MARKER_FILE: &str = "store/generation-N/index-N/COMPLETE";
const MANIFEST_FILE: &str = "store/generation-N/MANIFEST";
const CURRENT_GENERATION_FILE: &str = "store/CURRENT";

const SINGLE_NODE: usize = 1;
const THREE_NODES: usize = 3;
const LARGE_VALUE_INDEX: usize = 12;

async fn assert_survives_faults(cluster_size: usize, cases: &[(Phase, Fault, &str, &str)]) {
    let mut fixture = SweepFixture::new(cluster_size);
    for &(phase, fault, operation, file) in cases {
        let occurrence = 1;
        let point = FaultPoint::new(fault, operation, file, occurrence);
        // The tenth operation of the next start, of any kind and on any file.
        let second_fault = FaultPoint::new(fault, "*", "*", 10);
        let result = Box::pin(operations::run(
            &mut fixture,
            phase,
            &point,
            &second_fault,
            Some(step_timeout()),
        ))
        .await;
        // All nodes serve all data after both faults.
        assert_eq!(result, Ok(Outcome::WholeAfterTwo), "{phase:?} {point}");
    }
}

/// `damage::run` fails if a case violates a guarantee, so this only adds that the corruption must
/// have been applied.
async fn assert_survives_corruption(
    cluster_size: usize,
    cases: &[(NodeState, &[(&str, Corruption)])],
) {
    let mut fixture = SweepFixture::new(cluster_size);
    for (node_state, corruptions) in cases {
        let damage = CorruptionCase::new(*node_state, corruptions);
        let result = Box::pin(damage::run(&mut fixture, &damage)).await;
        assert!(
            result
                .as_ref()
                .is_ok_and(|outcome| *outcome != Outcome::NotReached),
            "{node_state:?} {damage}: {result:?}"
        );
    }
}

#[tokio::test]
async fn a_single_node_loses_nothing_to_failed_operations() {
    let cases = [
        (Phase::Start, Fault::Kill, "write", SLED_SNAPSHOT_FILE),
        (Phase::Start, Fault::Full, "write", SLED_SNAPSHOT_FILE),
        (Phase::Start, Fault::Io, "stat", VALUE_FILE),
        (Phase::Start, Fault::Io, "read", "identity.copy"),
        (Phase::Flush, Fault::Io, "stat", "store.reserve"),
        (Phase::Flush, Fault::Full, "write", VALUE_FILE),
        (Phase::Flush, Fault::Io, "sync", MANIFEST_FILE),
        (Phase::Compact, Fault::Kill, "remove", VALUE_FILE),
        // `Format` is an upgrade of the store's format.
        (
            Phase::Format,
            Fault::Kill,
            "rename",
            CURRENT_GENERATION_FILE,
        ),
        // `NoManifest` is the first start on a store from a release that wrote no manifest.
        (Phase::NoManifest, Fault::Kill, "rename", MANIFEST_FILE),
    ];
    assert_survives_faults(SINGLE_NODE, &cases).await;
}

#[tokio::test]
async fn three_nodes_lose_nothing_to_failed_operations() {
    let cases = [
        (Phase::Start, Fault::Full, "write", SLED_SNAPSHOT_FILE),
        (
            Phase::Install,
            Fault::Kill,
            "rename",
            CURRENT_GENERATION_FILE,
        ),
    ];
    assert_survives_faults(THREE_NODES, &cases).await;
}

#[tokio::test]
async fn single_node_rebuilds_redundant_files() {
    assert_survives_corruption(
        SINGLE_NODE,
        &[
            (
                NodeState::Stopped,
                &[(COMPLETE_MARKER_FILE, Corruption::Missing)],
            ),
            (
                NodeState::Stopped,
                &[(SLED_FILE, Corruption::Bit(FILE_START_PERMILLE))],
            ),
            (NodeState::Killed, &[(MANIFEST_FILE, Corruption::Older)]),
            (
                NodeState::Killed,
                &[(CURRENT_GENERATION_FILE, Corruption::Empty)],
            ),
        ],
    )
    .await;
}

#[tokio::test]
async fn a_single_node_loses_at_most_the_damaged_records() {
    assert_survives_corruption(
        SINGLE_NODE,
        &[
            (
                NodeState::Stopped,
                &[(VALUE_FILE, Corruption::Value(LARGE_VALUE_INDEX))],
            ),
            (
                NodeState::Stopped,
                &[(VALUE_FILE, Corruption::Truncated(FILE_MIDDLE_PERMILLE))],
            ),
            (
                NodeState::Stopped,
                &[(LOG_FILE, Corruption::Value(LARGE_VALUE_INDEX))],
            ),
        ],
    )
    .await;
}

#[tokio::test]
async fn three_nodes_repair_values_that_have_an_intact_copy() {
    // Each member loses a different value.
    let corruptions = [7, 10, 13].map(|index| (VALUE_FILE, Corruption::Value(index)));
    assert_survives_corruption(
        THREE_NODES,
        &[
            (NodeState::Running, &corruptions),
            (NodeState::Stopped, &corruptions),
        ],
    )
    .await;
}
