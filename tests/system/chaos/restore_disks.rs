//! The short form of `scripts/chaos/restore-disks`.

use super::assert_chaos_passes;

#[test]
fn writes_survive_when_a_majority_returns_with_older_disks() {
    let dir = tempfile::tempdir().unwrap();
    let expected_fault_count = 1;
    let run = assert_chaos_passes(
        dir.path(),
        // `--pause` is the time without faults after each fault, in milliseconds.
        &["restore-disks", "--rounds", "1", "--pause", "500"],
        expected_fault_count,
    );

    let fault = &run.faults[0]["fault"];
    assert_eq!(fault["kind"], "restore-disks");
    // `order` lists the nodes whose disks were replaced: two of the three.
    assert_eq!(fault["order"].as_array().unwrap().len(), 2);
}
