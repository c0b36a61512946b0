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
use kv_core::{
    Command, DeleteRange, Effects, KeyValue, LeaseGrant, Put, Revision, State, Values,
    internals::memory_bytes,
};

/// Each state grows to this estimate.
const ESTIMATE_BYTES: u64 = 6 << 20;

struct Unread;

impl Values for Unread {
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
    line.unwrap()
        .trim_end_matches("kB")
        .trim()
        .parse::<u64>()
        .unwrap()
        << 10
}

fn ordered(number: i64, bytes: usize) -> Bytes {
    number.to_be_bytes().repeat(bytes / 8).into()
}

fn scattered(number: i64, bytes: usize) -> Bytes {
    ordered(
        number.wrapping_pow(3).wrapping_mul(0x5851_f42d_4c95_7f2d),
        bytes,
    )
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
type Load = fn(i64) -> Vec<Command>;

const LOADS: [(&str, Load); 8] = [
    ("overwrites", |n| vec![put(ordered(n % 500, 8), 0)]),
    ("keys of 8 B", |n| vec![put(scattered(n, 8), 0)]),
    ("keys of 64 B", |n| vec![put(scattered(n, 64), 0)]),
    ("keys of 1 kB", |n| vec![put(scattered(n, 1000), 0)]),
    ("deleted keys", |n| {
        vec![put(scattered(n, 8), 0), delete(scattered(n, 8))]
    }),
    ("keys of one lease", |n| vec![put(ordered(n, 40), 1)]),
    ("leases", |n| vec![grant(n)]),
    ("leases with a key", |n| {
        vec![grant(n), put(ordered(n, 8), n)]
    }),
];

/// The state, and its number of items.
fn filled(load: Load) -> (State, u64) {
    let mut state = State::new();
    let mut commands = vec![grant(1)];
    let mut items = 1;
    while memory_bytes(&state) < ESTIMATE_BYTES {
        for command in &commands {
            let outcome = state.apply(&Unread, command, &mut Effects::default());
            outcome.unwrap().result.unwrap();
        }
        items += 1;
        commands = load(items);
    }
    (state, items.unsigned_abs())
}

#[test]
fn the_estimate_is_close_to_the_resident_memory() {
    // The states are kept, because the next one would reuse their memory.
    let measured = LOADS.map(|(name, load)| {
        let before = resident_bytes();
        let (state, items) = filled(load);
        let bytes = resident_bytes() - before;
        println!(
            "{name}: {} B each, estimated {}",
            bytes / items,
            ESTIMATE_BYTES / items
        );
        (name, bytes * 100 / ESTIMATE_BYTES, state)
    });
    for (name, percent, _) in measured {
        assert!(
            (40..=115).contains(&percent),
            "{name}: {percent} % of the estimate"
        );
    }
}
