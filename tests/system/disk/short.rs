//! The short disk sweep: cases whose fault occurs in every run, however busy the machine is.

use quorate_harness::{Fault, Point};

use super::damage::{self, Damage, LOG, VALUES, When};
use super::harm::Harm;
use super::phase::Phase;
use super::prepared::Bench;
use super::rig::step_timeout;
use super::{Outcome, operations};

const SLED: &str = "store/generation-N/index-N/db";
const SLED_SNAPSHOT: &str = "store/generation-N/index-N/snap.N.generating";
const COMPLETE: &str = "store/generation-N/index-N/COMPLETE";
const MANIFEST: &str = "store/generation-N/MANIFEST";
const CURRENT: &str = "store/CURRENT";

async fn survives(size: usize, cases: &[(Phase, Fault, &str, &str)]) {
    let mut bench = Bench::new(size);
    for &(phase, fault, operation, file) in cases {
        let point = Point::new(fault, operation, file, 1);
        let again = Point::new(fault, "*", "*", 10);
        let verdict = Box::pin(operations::run(
            &mut bench,
            phase,
            &point,
            &again,
            Some(step_timeout()),
        ))
        .await;
        assert_eq!(verdict, Ok(Outcome::WholeAfterTwo), "{phase:?} {point}");
    }
}

/// `damage::run` knows which outcomes each case may have.
async fn withstands(size: usize, cases: &[(When, &[(&str, Harm)])]) {
    let mut bench = Bench::new(size);
    for (when, harms) in cases {
        let damage = Damage::new(*when, harms);
        let verdict = Box::pin(damage::run(&mut bench, &damage)).await;
        assert!(
            verdict
                .as_ref()
                .is_ok_and(|outcome| *outcome != Outcome::NotReached),
            "{when:?} {damage}: {verdict:?}"
        );
    }
}

#[tokio::test]
async fn a_single_node_loses_nothing_to_failed_operations() {
    let cases = [
        (Phase::Start, Fault::Kill, "write", SLED_SNAPSHOT),
        (Phase::Start, Fault::Full, "write", SLED_SNAPSHOT),
        (Phase::Start, Fault::Io, "stat", VALUES),
        (Phase::Start, Fault::Io, "read", "identity.copy"),
        (Phase::Flush, Fault::Io, "stat", "store.reserve"),
        (Phase::Flush, Fault::Full, "write", VALUES),
        (Phase::Flush, Fault::Io, "sync", MANIFEST),
        (Phase::Compact, Fault::Kill, "remove", VALUES),
        (Phase::Format, Fault::Kill, "rename", CURRENT),
        (Phase::NoManifest, Fault::Kill, "rename", MANIFEST),
    ];
    survives(1, &cases).await;
}

#[tokio::test]
async fn three_nodes_lose_nothing_to_failed_operations() {
    let cases = [
        (Phase::Start, Fault::Full, "write", SLED_SNAPSHOT),
        (Phase::Install, Fault::Kill, "rename", CURRENT),
    ];
    survives(3, &cases).await;
}

#[tokio::test]
async fn a_single_node_rebuilds_what_has_a_second_copy() {
    withstands(
        1,
        &[
            (When::Stopped, &[(COMPLETE, Harm::Missing)]),
            (When::Stopped, &[(SLED, Harm::Bit(0))]),
            (When::Killed, &[(MANIFEST, Harm::Older)]),
            (When::Killed, &[(CURRENT, Harm::Empty)]),
        ],
    )
    .await;
}

#[tokio::test]
async fn a_single_node_loses_at_most_the_damaged_records() {
    withstands(
        1,
        &[
            (When::Stopped, &[(VALUES, Harm::Value(12))]),
            (When::Stopped, &[(VALUES, Harm::Truncated(500))]),
            (When::Stopped, &[(LOG, Harm::Value(12))]),
        ],
    )
    .await;
}

#[tokio::test]
async fn three_nodes_heal_while_each_value_has_a_good_copy() {
    let harms = [7, 10, 13].map(|number| (VALUES, Harm::Value(number)));
    withstands(3, &[(When::Running, &harms), (When::Stopped, &harms)]).await;
}
