//! History is read in order and in whole revisions, wherever its records are stored.
//!
//! A record (a put or a deletion) waits in the write queue until it reaches the engine, the storage
//! on disk.

use bytes::Bytes;
use kv_core::{Caller, Command, KeyValue, Range, Record, Revision};
use kv_store::{HistoryError, HistoryLimits, ReadError, Store};
use proptest::prelude::*;

use crate::common::{NO_RAFT_STATE, command, options, sweep, transfer_snapshot};

#[derive(Debug, Clone)]
enum Step {
    Apply(Vec<Command>),
    Read {
        from: i64,
        /// The limits on bytes and on records.
        limits: (usize, usize),
        /// Selects the keys whose last byte is at least this.
        suffix_min: u8,
    },
    Sync,
    Sweep,
    Reopen,
    /// Continues with a store in memory, which is filled from a snapshot.
    Transfer,
}

fn step_strategy() -> impl Strategy<Value = Step> {
    let limits = prop_oneof![Just((usize::MAX, usize::MAX)), (1..200_usize, 1..8_usize)];
    prop_oneof![
        6 => prop::collection::vec(command(), 1..12).prop_map(Step::Apply),
        6 => (0..60_i64, limits, b'0'..=b'9')
            .prop_map(|(from, limits, suffix_min)| Step::Read { from, limits, suffix_min }),
        2 => Just(Step::Sync),
        1 => Just(Step::Sweep),
        1 => Just(Step::Reopen),
        1 => Just(Step::Transfer),
    ]
}

fn is_selected(key: &[u8], suffix_min: u8) -> bool {
    key.last().is_some_and(|&suffix| suffix >= suffix_min)
}

/// All of the history from a revision on, in as many calls as necessary; `None` if that revision is
/// compacted.
fn read_all(
    store: &Store,
    from: i64,
    limits: HistoryLimits,
    suffix_min: u8,
) -> Option<Vec<(Revision, Record)>> {
    let mut next = from;
    let mut records = Vec::new();
    loop {
        let history = match store.history(next, |key| is_selected(key, suffix_min), limits) {
            Ok(history) => history,
            Err(HistoryError::Compacted(compacted)) => {
                assert_eq!((compacted, records.len()), (store.compacted(), 0));
                return None;
            }
            Err(fault) => panic!("{fault}"),
        };

        assert!(history.through >= next - 1, "it makes progress");
        for (revision, _) in &history.records {
            assert!((next..=history.through).contains(&revision.main));
        }

        records.extend(history.records);
        if history.through >= store.revision() {
            return Some(records);
        }
        next = history.through + 1;
    }
}

/// The result of a read just before the revision.
fn value_before(store: &Store, key: &Bytes, revision: i64) -> Option<KeyValue> {
    let range = Range {
        key: key.clone(),
        revision: revision - 1,
        ..Range::default()
    };
    match store.range(&range) {
        // Nothing precedes revision 1, and a read at revision 0 would return the current value.
        Ok(read) if revision > 1 => read.result.kvs.into_iter().next(),
        Ok(_) | Err(ReadError::Refused(kv_core::Error::Compacted)) => None,
        Err(error) => panic!("{error}"),
    }
}

/// Compares [`Store::previous`] with ordinary reads, for every write from a revision on.
fn assert_previous_values_match(store: &Store, written: &[(Revision, Record)], from: i64) {
    let lookups: Vec<_> = written
        .iter()
        .filter(|(revision, _)| revision.main >= from)
        .map(|(revision, record)| (record.key().clone(), revision.main))
        .collect();
    let values = store
        .previous(lookups.iter().map(|(key, main)| (&key[..], *main)))
        .expect("reads");

    for ((key, main), value) in lookups.iter().zip(values) {
        assert_eq!(
            value,
            value_before(store, key, *main),
            "{key:?} before {main}"
        );
    }
}

/// Fetches the values of all keys by the revisions of their puts ([`Store::puts_at`]), and compares
/// them with an ordinary read. Does nothing if `revision` cannot be read.
fn assert_bulk_read_matches(store: &Store, revision: i64, bytes_max: usize) {
    let range = Range {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..Range::default()
    };
    // This plans the read without fetching any value.
    let Ok(planned_read) = store.range_pieces_by(&Caller::Node, &range) else {
        return;
    };

    // `places` are the revisions under which the selected values are stored.
    let put_revisions = planned_read.places().to_vec();
    let kvs = store
        .puts_at(put_revisions, revision, bytes_max)
        .expect("reads");
    let kvs: Vec<_> = kvs.map(|kv| kv.expect("reads")).collect();
    assert_eq!(kvs, store.range(&range).expect("reads").result.kvs);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn history_matches_the_written_records(steps in prop::collection::vec(step_strategy(), 1..30), chunk_bytes in 1..4_000_usize) {
        let dir = tempfile::tempdir().expect("a directory");
        let mut store = Store::open(dir.path(), options()).expect("opens");
        let mut on_disk = true;
        let mut index = 0;
        let mut written: Vec<(Revision, Record)> = Vec::new();

        for step in steps {
            match step {
                Step::Apply(commands) => {
                    let commands = commands.into_iter().map(Some);
                    let entries: Vec<_> = (index + 1..).zip(commands).collect();
                    index += entries.len() as u64;
                    let applied = store.apply(&entries, NO_RAFT_STATE).expect("applies");
                    written.extend(applied.records.iter().cloned());
                }
                Step::Read { from, limits: (bytes_max, records_max), suffix_min } => {
                    let limits = HistoryLimits { bytes_max, records_max };
                    let actual = read_all(&store, from, limits, suffix_min);
                    let expected: Vec<_> = written
                        .iter()
                        .filter(|(revision, _)| revision.main >= from)
                        .filter(|(_, record)| is_selected(record.key(), suffix_min))
                        .cloned()
                        .collect();
                    prop_assert_eq!(actual, (from >= store.compacted()).then_some(expected));

                    assert_previous_values_match(&store, &written, from);
                    assert_bulk_read_matches(&store, from, bytes_max.saturating_mul(10));
                }
                Step::Sync => drop(store.sync().expect("syncs")),
                Step::Sweep => sweep(&store),
                Step::Reopen if on_disk => {
                    drop(store);
                    store = Store::open(dir.path(), options()).expect("opens");
                }
                Step::Reopen => {}
                Step::Transfer => {
                    let copy = Store::in_memory(options()).expect("opens");
                    transfer_snapshot(&store, &copy, chunk_bytes);
                    store = copy;
                    on_disk = false;
                }
            }
        }
    }
}

#[test]
fn bulk_read_of_swept_values_reports_compaction_instead_of_damage() {
    let store = Store::in_memory(options()).expect("opens");
    let put = Command::Put(kv_core::Put {
        key: "k".into(),
        ..kv_core::Put::default()
    });
    let compact = Command::Compact(kv_core::Compact { revision: 3 });
    let entries: Vec<_> = (1..).zip([put.clone(), put, compact].map(Some)).collect();
    store.apply(&entries, NO_RAFT_STATE).expect("applies");
    sweep(&store);

    // The first put has revision 2, and the sweep has removed its value.
    let read_revision = 2;
    let bytes_max = 1 << 20;
    let mut kvs = store
        .puts_at(vec![Revision { main: 2, sub: 0 }], read_revision, bytes_max)
        .expect("reads");
    assert!(matches!(
        kvs.next(),
        Some(Err(ReadError::Refused(kv_core::Error::Compacted)))
    ));
    let write_fault = store.trouble();
    assert!(write_fault.is_none());
}

#[test]
fn history_is_complete_while_records_move_from_the_queue_to_the_engine() {
    let store = Store::in_memory(options()).expect("opens");
    let limits = HistoryLimits {
        bytes_max: 2_000,
        records_max: 1_000,
    };

    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            // The first put has revision 2.
            let mut next = 2;
            let mut records_read = 0;
            while records_read < 4_000 {
                let history = store.history(next, |_key| true, limits).expect("reads");
                let mut expected = next;
                for (revision, _) in &history.records {
                    assert_eq!(
                        (revision.main, revision.sub),
                        (expected, 0),
                        "each revision once and in order"
                    );
                    expected += 1;
                }
                assert_eq!(history.through, expected - 1);
                records_read += history.records.len();
                next = history.through + 1;
            }
        });

        for index in 1..=4_000_u64 {
            let put = kv_core::Put {
                key: Bytes::from(format!("k{:02}", index % 50)),
                value: vec![b'v'; 100].into(),
                ..kv_core::Put::default()
            };
            store
                .apply(&[(index, Some(Command::Put(put)))], NO_RAFT_STATE)
                .expect("applies");
        }
        reader.join().expect("follows");
    });
}
