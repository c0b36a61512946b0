//! Compares the estimate that the quota uses with the memory that a process really takes. It is a
//! program of its own with a single test, so that nothing else allocates meanwhile. `--nocapture`
//! shows the figures.

#![cfg(target_os = "linux")]
// The rules for the state machine forbid files and output.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_macros,
    clippy::print_stdout,
    clippy::unwrap_used
)]

use bytes::Bytes;
use kv_core::{Command, DeleteRange, Effects, KeyValue, LeaseGrant, Put, Revision, State, Values};

/// Each workload runs until the estimated memory of its state reaches this size.
const TARGET_ESTIMATE_BYTES: u64 = 6 << 20;

const NO_LEASE: i64 = 0;
/// The lease of all keys in the workload "keys of one lease".
const SHARED_LEASE: i64 = 1;

/// A store whose values are never read.
struct NoValues;

impl Values for NoValues {
    type Error = Revision;

    fn get(&self, at: Revision) -> Result<KeyValue, Revision> {
        Err(at)
    }
}

fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/smaps_rollup").unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("Anonymous:"));
    let resident_kib: u64 = line.unwrap().trim_end_matches("kB").trim().parse().unwrap();
    resident_kib << 10
}

fn sequential_key(number: i64, key_len: usize) -> Bytes {
    number.to_be_bytes().repeat(key_len / 8).into()
}

/// A pseudo-random key, so that keys arrive out of order and share no long prefixes.
fn scrambled_key(number: i64, key_len: usize) -> Bytes {
    // Any large odd multiplier spreads the numbers over all 64 bits.
    let scrambled = number.wrapping_pow(3).wrapping_mul(0x5851_f42d_4c95_7f2d);
    sequential_key(scrambled, key_len)
}

fn put(key: Bytes, lease: i64) -> Command {
    Command::Put(Put {
        key,
        lease,
        ..Put::default()
    })
}

fn delete(key: Bytes) -> Command {
    Command::DeleteRange(DeleteRange {
        key,
        ..DeleteRange::default()
    })
}

fn grant(id: i64) -> Command {
    Command::LeaseGrant(LeaseGrant {
        id,
        ttl_s: 60,
        ..LeaseGrant::default()
    })
}

/// Returns the commands that create the item with the given number.
type Workload = fn(i64) -> Vec<Command>;

const WORKLOADS: [(&str, Workload); 8] = [
    ("overwrites", |n| {
        vec![put(sequential_key(n % 500, 8), NO_LEASE)]
    }),
    ("keys of 8 B", |n| vec![put(scrambled_key(n, 8), NO_LEASE)]),
    ("keys of 64 B", |n| {
        vec![put(scrambled_key(n, 64), NO_LEASE)]
    }),
    ("keys of 1 kB", |n| {
        vec![put(scrambled_key(n, 1000), NO_LEASE)]
    }),
    ("deleted keys", |n| {
        vec![
            put(scrambled_key(n, 8), NO_LEASE),
            delete(scrambled_key(n, 8)),
        ]
    }),
    ("keys of one lease", |n| {
        vec![put(sequential_key(n, 40), SHARED_LEASE)]
    }),
    ("leases", |n| vec![grant(n)]),
    ("leases with a key", |n| {
        vec![grant(n), put(sequential_key(n, 8), n)]
    }),
];

/// Runs a workload until the estimate reaches [`TARGET_ESTIMATE_BYTES`]. Returns the state, and its
/// number of items.
fn fill_state(workload: Workload) -> (State, u64) {
    let mut state = State::new();
    // In every workload, item 1 is the shared lease.
    let mut commands = vec![grant(SHARED_LEASE)];
    let mut items = 1;

    while state.memory_bytes() < TARGET_ESTIMATE_BYTES {
        for command in &commands {
            let outcome = state.apply(&NoValues, command, &mut Effects::default());
            outcome.unwrap().result.unwrap();
        }
        items += 1;
        commands = workload(items);
    }
    (state, items.unsigned_abs())
}

#[test]
fn the_estimate_is_close_to_the_resident_memory() {
    // The states stay alive. Otherwise the next one would reuse their memory, and seem smaller.
    let measured = WORKLOADS.map(|(name, workload)| {
        let before = resident_bytes();
        let (state, items) = fill_state(workload);
        let bytes = resident_bytes() - before;
        println!(
            "{name}: {} B each, estimated {}",
            bytes / items,
            TARGET_ESTIMATE_BYTES / items
        );
        (name, bytes * 100 / TARGET_ESTIMATE_BYTES, state)
    });

    // The estimate assumes the worst case, so it may be far too high, but only slightly too low.
    for (name, percent, _) in measured {
        assert!(
            (40..=115).contains(&percent),
            "{name}: {percent} % of the estimate"
        );
    }
}
