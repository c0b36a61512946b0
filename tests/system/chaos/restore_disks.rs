//! The short form of `scripts/chaos/restore-disks`.

use super::assert_chaos_passes;

#[test]
fn nothing_is_lost_when_a_majority_returns_with_older_disks() {
    let dir = tempfile::tempdir().unwrap();
    let run = assert_chaos_passes(
        dir.path(),
        &["restore-disks", "--rounds", "1", "--pause", "500"],
        1,
    );

    let fault = &run.faults[0]["fault"];
    assert_eq!(fault["kind"], "restore-disks");
    assert_eq!(fault["order"].as_array().unwrap().len(), 2);
}
