//! Tests that compacted revisions are readable for the archive only while they are complete.
//!
//! The store remembers which compacted revisions are still complete.

use std::path::Path;

use kv_core::{Caller, Command, Compact, Position, Put};
use kv_store::{Drive, Options, Store, SweepStep, retained};

use crate::common::{NO_RAFT_STATE, options};

/// How far the archive has read. It still needs all later revisions.
const ARCHIVED_POSITION: Position = Position {
    revision: 5,
    index: 4,
};
/// More revisions than one step of a sweep removes.
const LAST_REVISION: i64 = 1_200;

/// Opens a store that retains the compacted revisions which the archive has not read yet.
fn open(dir: &Path) -> Store {
    let options = Options {
        // No background thread writes.
        drive: Drive::Caller,
        ..options()
    };
    let store = Store::open(dir, options).expect("opens");
    retained::limit_sweeps(&store, ARCHIVED_POSITION.revision);
    store
}

/// Overwrites a key up to [`LAST_REVISION`], and compacts all of that.
fn compacted_store(dir: &Path) -> Store {
    let put = Command::Put(Put {
        key: "key".into(),
        ..Put::default()
    });
    let puts = (2..=LAST_REVISION).map(|revision| {
        // `sent` records the author of the command: its caller, time and client address.
        let unix_ms = revision.cast_unsigned();
        let client_address = String::new();
        put.clone().sent(Caller::Anonymous, unix_ms, client_address)
    });
    let commands = puts.chain([Command::Compact(Compact {
        revision: LAST_REVISION,
    })]);
    let entries: Vec<_> = (1..).zip(commands.map(Some)).collect();

    let store = open(dir);
    store.apply(&entries, NO_RAFT_STATE).expect("applies");
    store.sync().expect("syncs");
    store
}

/// Panics if the revisions can be read but are incomplete.
fn can_read_unarchived_revisions(store: &Store) -> bool {
    let Ok(changes) = retained::changes(store, ARCHIVED_POSITION, usize::MAX) else {
        return false;
    };

    let expected = ARCHIVED_POSITION.revision + 1..=LAST_REVISION;
    assert!(
        changes
            .records
            .iter()
            .map(|(revision, _)| revision.main)
            .eq(expected.clone())
    );
    assert!(
        changes
            .authors
            .iter()
            .map(|author| author.revision)
            .eq(expected)
    );
    true
}

#[test]
fn only_the_archive_reads_retained_revisions_until_they_are_released() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = compacted_store(dir.path());
    // The limit pins the revisions: the sweep leaves them, but only the archive can read them.
    assert_eq!(
        retained::sweep_step(&store).expect("sweeps"),
        SweepStep::Pinned
    );
    assert!(can_read_unarchived_revisions(&store));
    assert!(store.changes(ARCHIVED_POSITION, usize::MAX).is_err());

    // Raising the limit releases them.
    retained::limit_sweeps(&store, LAST_REVISION);
    assert_eq!(
        retained::sweep_step(&store).expect("sweeps"),
        SweepStep::Removed
    );
    assert!(!can_read_unarchived_revisions(&store));
}

#[test]
fn retained_revisions_survive_a_restart_but_not_a_partial_sweep() {
    for is_swept in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let store = compacted_store(dir.path());
        if is_swept {
            // Unlike `retained::sweep_step`, this ignores the limit and removes retained records.
            store.sweep_step().expect("sweeps");
            store.sync().expect("syncs");
        }
        drop(store);

        let store = open(dir.path());
        assert_eq!(can_read_unarchived_revisions(&store), !is_swept);
    }
}

#[test]
fn a_compaction_during_a_sweep_is_retained_across_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = compacted_store(dir.path());
    store.sweep_step().expect("sweeps");

    let put = Command::Put(Put {
        key: "key".into(),
        ..Put::default()
    });
    let revision = LAST_REVISION + 2;
    let commands = [put.clone(), put, Command::Compact(Compact { revision })];
    let next_index = LAST_REVISION.cast_unsigned() + 1;
    let entries: Vec<_> = (next_index..).zip(commands.map(Some)).collect();
    store.apply(&entries, NO_RAFT_STATE).expect("applies");
    store.sync().expect("syncs");
    drop(store);

    let store = open(dir.path());
    assert_eq!(
        retained::retained_range(&store),
        Some(LAST_REVISION..revision)
    );
}
