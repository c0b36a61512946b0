//! Saved keys, together with the later records, restore the same state as all records.
//!
//! Saved keys are the key index, encoded in slices.

use std::collections::BTreeSet;

use kv_core::{
    Command, DeleteRange, LeaseGrant, LeaseRevoke, Op, Put, Range, RecordHead, Restorer, Revision,
    SavedKeysError, State, Txn,
};
use proptest::prelude::*;

use crate::generate;
use crate::memory_store::{MemoryStore, save_all_keys};

fn put(key: &str, value_bytes: usize, lease: i64) -> Put {
    Put {
        key: key.to_owned().into(),
        value: vec![0; value_bytes].into(),
        lease,
        ..Put::default()
    }
}

const NO_LEASE: i64 = 0;
const EXAMPLE_LEASE: i64 = 0x0102;

/// The last revision of both the example and the test with large keys.
const LAST_REVISION: i64 = 5;

/// The callback for `push_saved` if no write has been swept.
fn keep_all(_: Revision) -> bool {
    true
}

fn example_state() -> (State, MemoryStore) {
    let mut state = State::new();
    let mut store = MemoryStore::default();
    let commands = [
        Command::LeaseGrant(LeaseGrant {
            id: EXAMPLE_LEASE,
            ttl_s: 9,
            now_ms: 0,
        }),
        Command::Put(put("ab", 1, NO_LEASE)),
        Command::Txn(Txn {
            success: vec![
                Op::Put(put("b", 0, NO_LEASE)),
                Op::Put(put("ab", 300, NO_LEASE)),
            ],
            ..Txn::default()
        }),
        Command::Put(put("acd", 2, EXAMPLE_LEASE)),
        Command::DeleteRange(DeleteRange {
            key: "b".into(),
            ..DeleteRange::default()
        }),
    ];

    for command in &commands {
        store
            .apply(&mut state, command)
            .result
            .expect("the command succeeds");
    }
    (state, store)
}

/// The saved keys of [`example_state`], one key on each line.
///
/// A key is the length of the prefix shared with the previous key, the length and bytes of the
/// rest, and twice its number of writes, plus 1 if a lease follows. A write is its distance from
/// the previous write in revisions, its sub-revision and its version. A put continues with the age
/// of the key in revisions and the length of the value.
#[rustfmt::skip]
const EXAMPLE_SLICE: &[u8] = &[
    0, 2, b'a', b'b', 4, /* writes: */ 2, 0, 1, 0, 1, /**/ 1, 1, 2, 1, 0xac, 0x02,
    1, 2, b'c', b'd', 3, /* lease: */ 2, 1, 0, 0, 0, 0, 0, 0, /* write: */ 4, 0, 1, 0, 2,
    0, 1, b'b', 4, /* writes: */ 3, 0, 1, 0, 0, /**/ 2, 0, 0,
];

#[test]
fn the_bytes_on_disk_never_change() {
    let (state, store) = example_state();
    let cursor = None;
    let max_keys = 3;
    let saved = state.save_keys(cursor, LAST_REVISION, max_keys);
    assert_eq!((&saved.bytes[..], saved.next), (EXAMPLE_SLICE, None));
    assert_eq!(
        store.restore_with_saved_keys(&state, &[EXAMPLE_SLICE.to_vec()], LAST_REVISION),
        state
    );
}

#[test]
fn repeated_slices_and_slices_after_records_are_rejected() {
    let mut restorer = Restorer::new();
    let mut visited = BTreeSet::new();
    assert_eq!(
        restorer.push_saved(EXAMPLE_SLICE, |at| visited.insert(at)),
        Ok(())
    );
    let (_, store) = example_state();
    assert!(visited.iter().eq(store.records.keys()));

    assert_eq!(
        restorer.push_saved(EXAMPLE_SLICE, keep_all),
        Err(SavedKeysError::OutOfOrder)
    );

    // The slice ends at revision 5, so only records after it are accepted.
    let deletion = RecordHead::Delete { key: b"ab" };
    assert!(
        restorer
            .push(Revision { main: 5, sub: 0 }, deletion)
            .is_err()
    );
    assert_eq!(
        restorer.push(Revision { main: 6, sub: 0 }, deletion),
        Ok(())
    );

    assert_eq!(
        restorer.push_saved(&[], keep_all),
        Err(SavedKeysError::OutOfOrder)
    );
}

#[test]
fn large_keys_end_a_slice_early() {
    let mut state = State::new();
    let mut store = MemoryStore::default();
    // A slice ends once it exceeds 256 KiB, which is after the third of these keys.
    for letter in ["a", "b", "c", "d"] {
        store.apply(
            &mut state,
            &Command::Put(put(&letter.repeat(100_000), 0, NO_LEASE)),
        );
    }

    let slices = save_all_keys(&mut state, LAST_REVISION, usize::MAX, |_| {});
    assert_eq!(slices.len(), 2);
    assert_eq!(
        store.restore_with_saved_keys(&state, &slices, LAST_REVISION),
        state
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn writes_and_sweeps_since_saving_are_restored(
        before in prop::collection::vec(generate::command(), 0..40),
        after in prop::collection::vec(generate::command(), 0..30),
        revision_lag in 0..4_i64,
        max_keys in 1..5_usize,
        swept_keys in 1..10_usize,
    ) {
        let mut state = State::new();
        let mut store = MemoryStore::default();
        for command in &before {
            store.apply(&mut state, command);
        }

        let through = state.revision() - revision_lag;
        let mut after = after.iter();
        // Three commands run after each slice, and the remaining ones at the end.
        let slices = save_all_keys(&mut state, through, max_keys, |state| {
            after.by_ref().take(3).for_each(|command| drop(store.apply(state, command)));
        });
        after.for_each(|command| drop(store.apply(&mut state, command)));
        store.delete_swept(&state.sweep(None, swept_keys));

        prop_assert_eq!(store.restore_with_saved_keys(&state, &slices, through), state);
    }

    #[test]
    fn corrupt_slice_gives_an_error_or_a_usable_state(
        edits in prop::collection::vec((0..EXAMPLE_SLICE.len(), prop_oneof![0..6_u8, any::<u8>()], 1..10_usize), 0..3),
        length in 0..2 * EXAMPLE_SLICE.len(),
    ) {
        let mut bytes = EXAMPLE_SLICE.to_vec();
        for (index, byte, choice) in edits {
            // Most edits replace one byte. One in nine inserts nine bytes, the length of the
            // longest encoded number.
            let repetitions = if choice == 9 { 9 } else { 1 };
            bytes.splice(index..=index, vec![byte; repetitions]);
        }
        bytes.truncate(length);

        let mut restorer = Restorer::new();
        let result = restorer.push_saved(&bytes, keep_all);
        prop_assert!(result.is_ok() || bytes != EXAMPLE_SLICE);

        // If the damaged slice yields a state, using that state must not panic.
        let (example, mut store) = example_state();
        example.metadata().for_each(|entry| restorer.push_metadata(entry).unwrap());
        let (revision, compacted) = (1000, 3);
        if let Ok(mut state) = restorer.finish(revision, compacted) {
            store.apply(&mut state, &Command::LeaseRevoke(LeaseRevoke { id: EXAMPLE_LEASE }));
            state.sweep(None, usize::MAX);
            let all = Range { range_end: "\0".into(), ..Range::default() };
            prop_assert_eq!(state.plan(&all).unwrap().revisions().len(), state.keys());
        }
    }
}
