//! Saved keys, together with the later records, restore the same state as all records.
//!
//! Saved keys are the key index, encoded in slices. A sweep removes compacted records.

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

/// The last revision of both the example and the test with large keys.
const LAST_REVISION: i64 = 5;

fn example_state() -> (State, MemoryStore) {
    let mut state = State::new();
    let mut disk = MemoryStore::default();
    let commands = [
        Command::LeaseGrant(LeaseGrant {
            id: 0x0102,
            ttl_s: 9,
            now_ms: 0,
        }),
        Command::Put(put("ab", 1, 0)),
        Command::Txn(Txn {
            success: vec![Op::Put(put("b", 0, 0)), Op::Put(put("ab", 300, 0))],
            ..Txn::default()
        }),
        Command::Put(put("acd", 2, 0x0102)),
        Command::DeleteRange(DeleteRange {
            key: "b".into(),
            ..DeleteRange::default()
        }),
    ];

    for command in &commands {
        disk.apply(&mut state, command)
            .result
            .expect("the command succeeds");
    }
    (state, disk)
}

/// The saved keys of [`example_state`], one key on each line.
#[rustfmt::skip]
const EXAMPLE_SLICE: &[u8] = &[
    0, 2, b'a', b'b', 4, /* writes: */ 2, 0, 1, 0, 1, /**/ 1, 1, 2, 1, 0xac, 0x02,
    1, 2, b'c', b'd', 3, /* lease: */ 2, 1, 0, 0, 0, 0, 0, 0, /* write: */ 4, 0, 1, 0, 2,
    0, 1, b'b', 4, /* writes: */ 3, 0, 1, 0, 0, /**/ 2, 0, 0,
];

#[test]
fn the_bytes_on_disk_never_change() {
    let (state, disk) = example_state();
    let cursor = None;
    let max_keys = 3;
    let saved = state.save_keys(cursor, LAST_REVISION, max_keys);
    assert_eq!((&saved.bytes[..], saved.next), (EXAMPLE_SLICE, None));
    assert_eq!(
        disk.restore_from(&state, &[EXAMPLE_SLICE.to_vec()], LAST_REVISION),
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
    assert!(visited.iter().eq(example_state().1.records.keys()));

    assert_eq!(
        restorer.push_saved(EXAMPLE_SLICE, |_| true),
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
        restorer.push_saved(&[], |_| true),
        Err(SavedKeysError::OutOfOrder)
    );
}

#[test]
fn large_keys_end_a_slice_early() {
    let mut state = State::new();
    let mut disk = MemoryStore::default();
    // A slice ends once it exceeds 256 KiB, which is after the third of these keys.
    for letter in ["a", "b", "c", "d"] {
        disk.apply(
            &mut state,
            &Command::Put(put(&letter.repeat(100_000), 0, 0)),
        );
    }

    let slices = save_all_keys(&mut state, LAST_REVISION, usize::MAX, |_| {});
    assert_eq!(slices.len(), 2);
    assert_eq!(disk.restore_from(&state, &slices, LAST_REVISION), state);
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
        let mut disk = MemoryStore::default();
        for command in &before {
            disk.apply(&mut state, command);
        }

        let through = state.revision() - revision_lag;
        let mut after = after.iter();
        let slices = save_all_keys(&mut state, through, max_keys, |state| {
            after.by_ref().take(3).for_each(|command| drop(disk.apply(state, command)));
        });
        after.for_each(|command| drop(disk.apply(&mut state, command)));
        disk.delete_swept(&state.sweep(None, swept_keys));

        prop_assert_eq!(disk.restore_from(&state, &slices, through), state);
    }

    #[test]
    fn corrupt_slice_gives_an_error_or_a_usable_state(
        edits in prop::collection::vec((0..EXAMPLE_SLICE.len(), prop_oneof![0..6_u8, any::<u8>()], 1..10_usize), 0..3),
        length in 0..2 * EXAMPLE_SLICE.len(),
    ) {
        let mut bytes = EXAMPLE_SLICE.to_vec();
        for (index, byte, times) in edits {
            // Most edits replace one byte. A few insert nine, the length of the longest number.
            bytes.splice(index..=index, vec![byte; if times > 8 { times } else { 1 }]);
        }
        bytes.truncate(length);

        let mut restorer = Restorer::new();
        let result = restorer.push_saved(&bytes, |_| true);
        prop_assert!(result.is_ok() || bytes != EXAMPLE_SLICE);

        let (example, mut disk) = example_state();
        example.metadata().for_each(|entry| restorer.push_metadata(entry).unwrap());
        let (revision, compacted) = (1000, 3);
        if let Ok(mut state) = restorer.finish(revision, compacted) {
            disk.apply(&mut state, &Command::LeaseRevoke(LeaseRevoke { id: 0x0102 }));
            state.sweep(None, usize::MAX);
            let all = Range { range_end: "\0".into(), ..Range::default() };
            prop_assert_eq!(state.plan(&all).unwrap().revisions().len(), state.keys());
        }
    }
}
