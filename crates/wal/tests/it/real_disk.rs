//! The log in a real directory.
//!
//! A `Workload` sends the same random requests to a log and to a `Model` of its expected contents.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;

use kv_wal::{Options, Position, RealDisk, Wal};

use crate::support::{Model, Workload, callback_channel, entry, small_options};

const TERM: u64 = 1;

fn open(path: &std::path::Path, options: Options) -> (Wal, kv_wal::Recovery) {
    let disk = RealDisk::new(path).expect("a directory");
    Wal::open(Arc::new(disk), options).expect("it opens")
}

#[test]
fn random_requests_survive_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("new").join("wal");
    let mut model = Model::default();
    let segment_bytes = 16 << 10;
    for restart in 0..6 {
        let (wal, recovery) = open(&path, small_options(segment_bytes));
        assert_eq!(recovery.created, restart == 0);
        assert_eq!(recovery.torn, None);
        assert_eq!(recovery.entries, model.entries.len() as u64);

        let seed = restart;
        let mut workload = Workload::new(wal, model.clone(), seed);
        assert_eq!(workload.check_recovered(&workload.wal), model);

        for _ in 0..100 {
            workload.send_random_request();
        }
        workload.wal.close();
        assert_eq!(workload.acked_changes(), workload.requested_changes());
        model = workload.model().clone();
    }
}

#[test]
fn a_log_of_full_size_is_written_read_and_purged() {
    let directory = tempfile::tempdir().unwrap();
    let (wal, _) = open(
        directory.path(),
        Options {
            cache_bytes: 1 << 20,
            ..Options::default()
        },
    );

    let (sender, receiver) = channel();
    // Append 80 batches of 10 entries. Each payload is filled with the low byte of its index.
    for batch in 0..80u64 {
        let sender = sender.clone();
        let entries = (batch * 10..batch * 10 + 10)
            .map(|i| entry(TERM, i, &vec![i as u8; 100_000]))
            .collect();
        wal.append(entries, move |result| {
            sender.send(result).expect("the test waits")
        });
    }
    for _ in 0..80 {
        receiver.recv().unwrap().unwrap();
    }

    // 800 entries of 100 kB exceed one default segment of 64 MiB.
    assert_eq!(wal.stats().segments, 2);
    assert!(wal.stats().cached_bytes <= 1 << 20);
    // Three entries fit into this limit. They are too old to be in the cache.
    let bytes_max = 350_000;
    let old_entries = wal.read(3..9, bytes_max).unwrap();
    assert_eq!(
        old_entries
            .iter()
            .map(|e| (e.position.index, e.payload[99_999]))
            .collect::<Vec<_>>(),
        [(3, 3), (4, 4), (5, 5)]
    );

    // The purge leaves the last nine entries, all of which are in the second segment.
    let (done, result) = callback_channel();
    wal.purge(Position::new(TERM, 790), done);
    result.recv().unwrap().unwrap();
    wal.close();

    let (wal, recovery) = open(directory.path(), Options::default());
    assert_eq!((recovery.segments, recovery.entries), (1, 9));
    assert_eq!(wal.read(0..1000, usize::MAX).unwrap().len(), 9);
    let files = std::fs::read_dir(directory.path()).unwrap().count();
    assert_eq!(files, 1, "neither purged segments nor a spare are left");
}

#[test]
fn many_threads_share_syncs() {
    let directory = tempfile::tempdir().unwrap();
    let (wal, _) = open(directory.path(), Options::default());

    thread::scope(|scope| {
        for writer in 0..8u8 {
            let wal = wal.clone();
            scope.spawn(move || {
                for n in 0..50u8 {
                    let (done, result) = callback_channel();
                    wal.save_vote(vec![writer, n].into(), done);
                    result.recv().expect("an answer").expect("durable");
                }
            });
        }
    });

    let vote = wal.vote().unwrap();
    // At most one sync for each of the 8 * 50 votes.
    assert!(wal.stats().syncs <= 400);
    drop(wal);
    let (reopened, _) = open(directory.path(), Options::default());
    assert_eq!(reopened.vote(), Some(vote));
}
