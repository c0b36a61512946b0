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

use crate::common::{Numbers, options, sweep};

/// Enough to write more than three times what the store may take.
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
/// Only ends a test that hangs.
const DEADLINE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(20);

fn number(name: &str, default: u64) -> u64 {
    let given = std::env::var(name).ok();
    given.map_or(default, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a number"))
    })
}

/// The disk usage of a directory, as reported by `du`.
fn disk_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        // Removed since it was listed.
        Err(_) => 0,
    };
    entries.map(bytes).sum()
}

/// Values are parts of `noise`, so that compression hides no waste.
fn change(numbers: &mut Numbers, noise: &Bytes) -> Command {
    let key = Bytes::from(format!("key-{:04}", numbers.below(KEYS)));
    if numbers.below(8) == 0 {
        return Command::DeleteRange(DeleteRange {
            key,
            ..DeleteRange::default()
        });
    }
    let exponent = numbers.below(1 << 20) as f64 / f64::from(1 << 20);
    let start = numbers.below(VALUE_BYTES_MAX as u64) as usize;
    let value = noise.slice(start..start + VALUE_BYTES_MAX.powf(exponent) as usize);
    Command::Put(Put {
        key,
        value,
        ..Put::default()
    })
}

#[test]
fn disk_use_is_in_proportion_to_what_can_be_read() {
    let seconds = number("QUORATE_SOAK_SECONDS", 0);
    let settle_time_max = if seconds > 0 {
        SETTLE_TIME_MAX
    } else {
        DEADLINE
    };
    let mut numbers = Numbers::new(number("QUORATE_SEED", 1));
    let noise: Bytes = (0..2 * VALUE_BYTES_MAX as usize)
        .map(|_| numbers.next() as u8)
        .collect();
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("store");
    let mut store = Store::open(&path, options()).expect("opens");
    let start = Instant::now();
    let mut index = 0;
    let mut written = 0;
    let mut longest = Duration::ZERO;
    let mut round = 0;
    while round < ROUNDS_MIN || start.elapsed() < Duration::from_secs(seconds) {
        round += 1;
        for _ in 0..WRITES_PER_ROUND {
            index += 1;
            let command = change(&mut numbers, &noise);
            if let Command::Put(put) = &command {
                written += put.value.len();
            }
            store
                .apply(&[(index, Some(command))], Bytes::new())
                .expect("applies");
        }
        index += 1;
        let compact = Command::Compact(Compact {
            revision: store.revision() - numbers.below(20).cast_signed(),
        });
        store
            .apply(&[(index, Some(compact))], Bytes::new())
            .expect("applies");
        if numbers.below(4) == 0 {
            drop(store);
            store = Store::open(&path, options()).expect("opens again");
        }
        sweep(&store);
        let bound = 2 * store.live_bytes() + SLACK_BYTES;
        let settled = Instant::now();
        let mut taken = disk_bytes(&path);
        while taken > bound {
            assert!(
                settled.elapsed() < settle_time_max,
                "round {round}: {taken} bytes on disk, but at most {bound} are allowed"
            );
            thread::sleep(POLL);
            taken = disk_bytes(&path);
        }
        longest = longest.max(settled.elapsed());
    }
    let live = store.live_bytes();
    store.defragment().expect("frees space");
    // A background thread frees the space of deleted files in small steps.
    let settled = Instant::now();
    while disk_bytes(&path) > live + live / 10 + (8 << 20) {
        assert!(
            settled.elapsed() < settle_time_max,
            "{} bytes on disk for {live} after defragment",
            disk_bytes(&path)
        );
        thread::sleep(POLL);
    }
    println!(
        "{round} rounds, {} MB written, {} MB live; within the bound after at most {longest:.1?}; {} MB after defragment",
        written >> 20,
        live >> 20,
        disk_bytes(&path) >> 20
    );
}

/// With many keys and tiny values, the overhead per key must stay small.
#[test]
fn tiny_values_take_little_more_than_themselves() {
    const KEYS: u64 = 200_000;
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("store");
    let store = Store::open(&path, options()).expect("opens");
    let mut bytes = 0;
    for first in (1..=KEYS).step_by(500) {
        let puts: Vec<_> = (first..first + 500)
            .map(|index| {
                let put = Put {
                    key: format!("key-{index:06}").into(),
                    value: Bytes::from_static(b"yes"),
                    ..Put::default()
                };
                bytes += (put.key.len() + put.value.len()) as u64;
                (index, Some(Command::Put(put)))
            })
            .collect();
        store.apply(&puts, Bytes::new()).expect("applies");
    }
    store.sync().expect("syncs");
    let taken = disk_bytes(&path);
    println!(
        "{:.1} bytes on disk per key with {} bytes",
        taken as f64 / KEYS as f64,
        bytes / KEYS
    );
    assert!(taken < 3 * bytes, "{taken} bytes on disk for {bytes}");
}
