//! Tests that the author of a revision is kept as long as the revision, and is removed with it.
//!
//! The author is the user and client address that made a revision.

use std::ops::RangeInclusive;

use kv_core::{Author, Authorship, Caller, Command, Compact, Put};
use kv_store::{Drive, Options, SnapshotEncoding, Store};

use crate::common::{install_snapshot_view, options, sweep};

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
fn expected_authors(revisions: RangeInclusive<i64>) -> Vec<Authorship> {
    revisions
        .map(|revision| Authorship {
            revision,
            unix_ms: START_MS + 10 * revision.cast_unsigned(),
            author: Author::Client {
                user: "".into(),
                address: format!("10.0.0.{}", revision % 10).into(),
            },
        })
        .collect()
}

/// Puts with the times and addresses of `expected_authors`, until the store is at `last_revision`.
fn write_up_to(store: &Store, last_revision: i64) {
    for authorship in expected_authors(store.revision() + 1..=last_revision) {
        let address = format!("10.0.0.{}", authorship.revision % 10);
        apply(
            store,
            // Attaches the caller, the time and the address of the request.
            put().sent(Caller::Anonymous, authorship.unix_ms, address),
        );
        // A sync empties the write queue, so only the authors since the last one stay queued.
        if authorship.revision % 100 == 0 {
            store.sync().expect("syncs");
        }
    }
}

fn all_authors(store: &Store) -> Vec<Authorship> {
    let limit = usize::MAX;
    store.authors(0..=i64::MAX, limit).expect("reads")
}

/// Options without a writer thread, so that writes stay queued until a call needs them written.
fn caller_driven_options() -> Options {
    Options {
        drive: Drive::Caller,
        ..options()
    }
}

#[test]
fn authors_survive_restarts_and_snapshots_until_they_are_compacted() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(dir.path(), caller_driven_options()).expect("opens");
    write_up_to(&store, 1_050);
    assert_eq!(
        all_authors(&store),
        expected_authors(2..=1_050),
        "the last ones are queued"
    );
    let limit = 4;
    assert_eq!(
        store.authors(999..=1_003, limit).expect("reads"),
        expected_authors(999..=1_002)
    );
    drop(store);

    let store = Store::open(dir.path(), caller_driven_options()).expect("opens");
    write_up_to(&store, 1_200);
    apply(&store, Command::Compact(Compact { revision: 600 }));
    let view = store.snapshot().expect("a view");
    write_up_to(&store, 1_300);

    // The snapshot has the authors from the compaction up to the revision at which it was taken,
    // although the store has been written to since.
    let copy = Store::in_memory(options()).expect("opens");
    let chunk_bytes = 1_000;
    install_snapshot_view(SnapshotEncoding::Packed, &view, &copy, chunk_bytes);
    assert_eq!(all_authors(&copy), expected_authors(600..=1_200));

    // The sweep keeps the authors from the compaction on, so both stores end with the same ones.
    write_up_to(&copy, 1_300);
    drop(view);
    sweep(&store);
    assert_eq!(
        (all_authors(&store), all_authors(&copy)),
        (expected_authors(600..=1_300), expected_authors(600..=1_300))
    );

    // The plain encoding, which is for nodes of the previous release, omits the authors.
    let previous_release_store = Store::in_memory(options()).expect("opens");
    let view = store.snapshot().expect("a view");
    let chunk_bytes = 10_000;
    install_snapshot_view(
        SnapshotEncoding::Plain,
        &view,
        &previous_release_store,
        chunk_bytes,
    );
    assert_eq!(
        all_authors(&previous_release_store),
        [],
        "the previous release could not read them"
    );
}

#[test]
fn an_author_that_repeats_takes_a_few_bytes_until_it_is_swept() {
    // Returns the bytes that 10,000 revisions use before and after they are compacted and swept.
    let measure_sizes = |with_authors: bool| {
        let store = Store::in_memory(caller_driven_options()).expect("opens");
        if with_authors {
            write_up_to(&store, 10_000)
        } else {
            for revision in 2..=10_000 {
                apply(&store, put());
                if revision % 100 == 0 {
                    store.sync().expect("syncs");
                }
            }
        }

        let used_bytes = || {
            store
                .sync()
                .and_then(|_| store.size())
                .expect("a size")
                .used_bytes
        };
        let before = used_bytes();
        apply(&store, Command::Compact(Compact { revision: 10_000 }));
        sweep(&store);
        (before, used_bytes())
    };

    let with_authors = measure_sizes(true);
    let baseline = measure_sizes(false);
    let (before_sweep, after_sweep) = with_authors;
    let (baseline_before, baseline_after) = baseline;
    // Authors take less than 5 bytes per revision, and almost nothing once they are swept.
    assert!(
        before_sweep - baseline_before < 5 * 10_000,
        "{with_authors:?} {baseline:?}"
    );
    assert!(
        after_sweep < baseline_after + 1_000,
        "{with_authors:?} {baseline:?}"
    );
}

#[test]
fn timestamp_resolves_to_the_revision_current_at_that_time() {
    let store = Store::in_memory(options()).expect("opens");
    // The current and the next revision, `offset_ms` after the time of `revision`.
    let around = |revision: u64, offset_ms: u64| {
        let around = store
            .around(START_MS + 10 * revision + offset_ms)
            .expect("reads");
        (around.current, around.next.map(|next| next.revision))
    };
    // An empty store is at revision 1 at any time.
    assert_eq!(around(0, 0), (Some(1), None));

    // A revision is current from its own time until just before the next one, 10 ms later.
    write_up_to(&store, 600);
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

    // Write without authors, as the previous release does. A time among these revisions cannot be
    // resolved.
    (601..=900).for_each(|_| apply(&store, put()));
    assert_eq!(
        (around(599, 0), around(700, 0)),
        ((Some(599), Some(600)), (None, None))
    );

    // Once authors are recorded again, at least the next revision of such a time is known.
    write_up_to(&store, 1_000);
    assert_eq!(
        (around(700, 0), around(901, 0)),
        ((None, Some(901)), (Some(901), Some(902)))
    );

    // A compacted revision is not returned.
    apply(&store, Command::Compact(Compact { revision: 950 }));
    assert_eq!(
        (around(949, 9), around(950, 0)),
        ((None, Some(950)), (Some(950), Some(951)))
    );
}
