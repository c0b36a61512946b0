//! Tests that the author of a revision is kept as long as the revision, and is removed with it.

use std::ops::RangeInclusive;

use kv_core::{Author, Authorship, Caller, Command, Compact, Put};
use kv_store::{Drive, Options, SnapshotEncoding, Store};

use crate::common::{options, sweep, transfer_in};

const START_MS: u64 = 1_700_000_000_000;

fn apply(store: &Store, command: Command) {
    let index = store.applied().map_or(1, |point| point.index + 1);
    store
        .apply(&[(index, Some(command))], "".into())
        .expect("applies");
}

fn put() -> Command {
    Command::Put(Put {
        key: "key".into(),
        ..Put::default()
    })
}

/// Ten clients take turns, and each revision takes 10 ms.
fn expected(revisions: RangeInclusive<i64>) -> Vec<Authorship> {
    let of = |revision: i64| Authorship {
        revision,
        unix_ms: START_MS + 10 * revision.cast_unsigned(),
        author: Author::Client {
            user: "".into(),
            address: format!("10.0.0.{}", revision % 10).into(),
        },
    };
    revisions.map(of).collect()
}

fn write_through(store: &Store, last: i64) {
    for one in expected(store.revision() + 1..=last) {
        let address = format!("10.0.0.{}", one.revision % 10);
        apply(store, put().sent(Caller::Anonymous, one.unix_ms, address));
        if one.revision % 100 == 0 {
            store.sync().expect("syncs");
        }
    }
}

fn authors(store: &Store) -> Vec<Authorship> {
    store.authors(0..=i64::MAX, usize::MAX).expect("reads")
}

fn by_hand() -> Options {
    Options {
        drive: Drive::Caller,
        ..options()
    }
}

#[test]
fn authors_survive_restarts_and_snapshots_until_they_are_compacted() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(dir.path(), by_hand()).expect("opens");
    write_through(&store, 1_050);
    assert_eq!(
        authors(&store),
        expected(2..=1_050),
        "the last ones are queued"
    );
    assert_eq!(
        store.authors(999..=1_003, 4).expect("reads"),
        expected(999..=1_002)
    );
    drop(store);

    let store = Store::open(dir.path(), by_hand()).expect("opens");
    write_through(&store, 1_200);
    apply(&store, Command::Compact(Compact { revision: 600 }));
    let view = store.snapshot().expect("a view");
    write_through(&store, 1_300);
    let copy = Store::in_memory(options()).expect("opens");
    transfer_in(SnapshotEncoding::Packed, &view, &copy, 1_000);
    assert_eq!(authors(&copy), expected(600..=1_200));
    write_through(&copy, 1_300);
    drop(view);
    sweep(&store);
    assert_eq!(
        (authors(&store), authors(&copy)),
        (expected(600..=1_300), expected(600..=1_300))
    );

    let older = Store::in_memory(options()).expect("opens");
    let view = store.snapshot().expect("a view");
    transfer_in(SnapshotEncoding::Plain, &view, &older, 10_000);
    assert_eq!(
        authors(&older),
        [],
        "the previous release could not read them"
    );
}

#[test]
fn an_author_that_repeats_takes_a_few_bytes_until_it_is_swept() {
    let used = |with_authors: bool| {
        let store = Store::in_memory(by_hand()).expect("opens");
        if with_authors {
            write_through(&store, 10_000)
        } else {
            for revision in 2..=10_000 {
                apply(&store, put());
                if revision % 100 == 0 {
                    store.sync().expect("syncs");
                }
            }
        }
        let size = || {
            store
                .sync()
                .and_then(|_| store.size())
                .expect("a size")
                .used_bytes
        };
        let before = size();
        apply(&store, Command::Compact(Compact { revision: 10_000 }));
        sweep(&store);
        (before, size())
    };
    let with = used(true);
    let without = used(false);
    assert!(with.0 - without.0 < 5 * 10_000, "{with:?} {without:?}");
    assert!(with.1 < without.1 + 1_000, "{with:?} {without:?}");
}

#[test]
fn a_time_stands_for_the_revision_that_was_current_then() {
    let store = Store::in_memory(options()).expect("opens");
    let around = |revision: u64, later_ms: u64| {
        let around = store
            .around(START_MS + 10 * revision + later_ms)
            .expect("reads");
        (around.current, around.next.map(|next| next.revision))
    };
    assert_eq!(around(0, 0), (Some(1), None));
    write_through(&store, 600);
    for revision in 1..600_u64 {
        let expected = (
            Some(revision.cast_signed()),
            Some(revision.cast_signed() + 1),
        );
        assert_eq!(
            (around(revision, 0), around(revision, 9)),
            (expected, expected)
        );
    }
    assert_eq!(around(700, 0), (Some(600), None));

    // Write without authors, as the previous release does.
    (601..=900).for_each(|_| apply(&store, put()));
    assert_eq!(
        (around(599, 0), around(700, 0)),
        ((Some(599), Some(600)), (None, None))
    );
    write_through(&store, 1_000);
    assert_eq!(
        (around(700, 0), around(901, 0)),
        ((None, Some(901)), (Some(901), Some(902)))
    );
    apply(&store, Command::Compact(Compact { revision: 950 }));
    assert_eq!(
        (around(949, 9), around(950, 0)),
        ((None, Some(950)), (Some(950), Some(951)))
    );
}
