//! Disk usage stays proportional to the data that can be read, despite overwrites, deletions and
//! compactions.
//!
//! `QUORATE_SOAK_SECONDS` makes it a soak test of that duration, and `QUORATE_SEED` sets the random
//! choices.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kv_core::{Command, Compact, DeleteRange, Put};
use kv_store::Store;

use crate::common::{NO_RAFT_STATE, SeededRng, options, sweep};

/// These rounds write more than three times the permitted disk usage.
const ROUNDS_MIN: u64 = 20;
const KEYS: u64 = 300;
const WRITES_PER_ROUND: u64 = 250;
/// Values have 1 B to 1.5 MB. All orders of magnitude are equally likely.
const VALUE_BYTES_MAX: f64 = 1.5e6;
/// How much disk space a store may use beyond twice its live bytes.
const SLACK_BYTES: u64 = 64 << 20;
/// How soon after a compaction the disk usage must be within its limit. Only the soak test asserts
/// this, because a busy machine takes longer.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(20);
/// Replaces [`SETTLE_TIME_MAX`] outside the soak test, so that only a hang fails.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn env_number(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name} must be a number")),
        Err(_) => default,
    }
}

/// The disk usage of a directory, as reported by `du`.
fn disk_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
            Ok(metadata) => metadata.blocks() * 512,
            // Removed since it was listed.
            Err(_) => 0,
        })
        .sum()
}

/// Values are parts of `random_bytes`, so that compression hides no waste.
fn random_write(rng: &mut SeededRng, random_bytes: &Bytes) -> Command {
    let key = Bytes::from(format!("key-{:04}", rng.next_below(KEYS)));
    if rng.next_below(8) == 0 {
        return Command::DeleteRange(DeleteRange {
            key,
            ..DeleteRange::default()
        });
    }

    // The length is `VALUE_BYTES_MAX` to the power of a random number between 0 and 1.
    let exponent = rng.next_below(1 << 20) as f64 / f64::from(1 << 20);
    let start = rng.next_below(VALUE_BYTES_MAX as u64) as usize;
    let value = random_bytes.slice(start..start + VALUE_BYTES_MAX.powf(exponent) as usize);
    Command::Put(Put {
        key,
        value,
        ..Put::default()
    })
}

/// Waits until `dir` takes at most `bound` bytes, and returns how long that took.
fn wait_for_disk_usage(dir: &Path, bound: u64, timeout: Duration, round: u64) -> Duration {
    let start = Instant::now();
    let mut used_bytes = disk_bytes(dir);
    while used_bytes > bound {
        assert!(
            start.elapsed() < timeout,
            "round {round}: {used_bytes} bytes on disk, but at most {bound} are allowed"
        );
        thread::sleep(POLL_INTERVAL);
        used_bytes = disk_bytes(dir);
    }
    start.elapsed()
}

#[test]
fn disk_usage_is_proportional_to_live_data() {
    let soak_seconds = env_number("QUORATE_SOAK_SECONDS", 0);
    let settle_time_max = if soak_seconds > 0 {
        SETTLE_TIME_MAX
    } else {
        HANG_TIMEOUT
    };

    let mut rng = SeededRng::new(env_number("QUORATE_SEED", 1));
    let random_bytes: Bytes = (0..2 * VALUE_BYTES_MAX as usize)
        .map(|_| rng.next_u64() as u8)
        .collect();
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("store");
    let mut store = Store::open(&path, options()).expect("opens");

    let start = Instant::now();
    let mut index = 0;
    let mut written_bytes = 0;
    let mut longest_wait = Duration::ZERO;
    let mut round = 0;
    while round < ROUNDS_MIN || start.elapsed() < Duration::from_secs(soak_seconds) {
        round += 1;
        for _ in 0..WRITES_PER_ROUND {
            index += 1;
            let command = random_write(&mut rng, &random_bytes);
            if let Command::Put(put) = &command {
                written_bytes += put.value.len();
            }
            store
                .apply(&[(index, Some(command))], NO_RAFT_STATE)
                .expect("applies");
        }

        // Compact all but at most 20 revisions, and reopen the store in a quarter of the rounds.
        index += 1;
        let compact = Command::Compact(Compact {
            revision: store.revision() - rng.next_below(20).cast_signed(),
        });
        store
            .apply(&[(index, Some(compact))], NO_RAFT_STATE)
            .expect("applies");

        if rng.next_below(4) == 0 {
            drop(store);
            store = Store::open(&path, options()).expect("opens again");
        }
        // Remove the compacted records from the storage engine.
        sweep(&store);

        let bound = 2 * store.live_bytes() + SLACK_BYTES;
        longest_wait = longest_wait.max(wait_for_disk_usage(&path, bound, settle_time_max, round));
    }

    let live_bytes = store.live_bytes();
    store.defragment().expect("frees space");
    // A background thread frees the space of deleted files in small steps.
    let wait_start = Instant::now();
    let overhead_bytes_max = live_bytes / 10 + (8 << 20);
    while disk_bytes(&path) > live_bytes + overhead_bytes_max {
        assert!(
            wait_start.elapsed() < settle_time_max,
            "{} bytes on disk for {live_bytes} after defragment",
            disk_bytes(&path)
        );
        thread::sleep(POLL_INTERVAL);
    }

    println!(
        "{round} rounds, {} MB written, {} MB live; within the bound after at most \
         {longest_wait:.1?}; {} MB after defragment",
        written_bytes >> 20,
        live_bytes >> 20,
        disk_bytes(&path) >> 20
    );
}

/// With many keys and tiny values, the overhead per key must stay small.
#[test]
fn tiny_values_have_little_disk_overhead() {
    const KEYS: u64 = 200_000;
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("store");
    let store = Store::open(&path, options()).expect("opens");

    let mut data_bytes = 0;
    for first in (1..=KEYS).step_by(500) {
        let puts: Vec<_> = (first..first + 500)
            .map(|index| {
                let put = Put {
                    key: format!("key-{index:06}").into(),
                    value: Bytes::from_static(b"yes"),
                    ..Put::default()
                };
                data_bytes += (put.key.len() + put.value.len()) as u64;
                (index, Some(Command::Put(put)))
            })
            .collect();
        store.apply(&puts, NO_RAFT_STATE).expect("applies");
    }
    store.sync().expect("syncs");

    let used_bytes = disk_bytes(&path);
    println!(
        "{:.1} bytes on disk per key with {} bytes",
        used_bytes as f64 / KEYS as f64,
        data_bytes / KEYS
    );
    assert!(
        used_bytes < 3 * data_bytes,
        "{used_bytes} bytes on disk for {data_bytes}"
    );
}
