//! Random commands for the store's tests, and a long log that is the same in every process.

use bytes::Bytes;
use kv_core::{
    Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, LeaseExpire, LeaseGrant,
    LeaseRenew, LeaseRevoke, MetadataEntry, Op, Put, Range, SortOrder, SortTarget, Txn,
};
use kv_store::{Options, SledOptions, SnapshotEncoding, SnapshotView, Store, SweepStep};
use proptest::prelude::*;

/// As a revision argument, 0 selects the current revision.
pub(crate) const CURRENT_REVISION: i64 = 0;
/// An empty Raft state. A store saves that state with the applied entries, but never interprets it.
pub(crate) const NO_RAFT_STATE: Bytes = Bytes::new();

/// Few keys, so that commands often affect the same ones.
pub(crate) fn key() -> impl Strategy<Value = Bytes> {
    (0..12_u8).prop_map(|n| Bytes::from(format!("k{n:02}")))
}

fn key_range() -> impl Strategy<Value = (Bytes, Bytes)> {
    prop_oneof![
        key().prop_map(|key| (key, Bytes::new())),
        (key(), key()).prop_map(|(a, b)| (a.clone().min(b.clone()), a.max(b))),
        Just((Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))),
    ]
}

fn value() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        4 => prop::collection::vec(any::<u8>(), 0..60).prop_map(Bytes::from),
        1 => (1_000..6_000_usize, any::<u8>()).prop_map(|(size, byte)| Bytes::from(vec![byte; size])),
    ]
}

fn put() -> impl Strategy<Value = Put> {
    (key(), value(), any::<bool>(), 0..8_u8, lease()).prop_map(
        |(key, value, prev_kv, variant, lease)| {
            // One in eight puts ignores the value, one ignores the lease, and three have a lease.
            let ignore_value = variant == 0;
            let value = if ignore_value { Bytes::new() } else { value };
            Put {
                key,
                value,
                prev_kv,
                ignore_value,
                ignore_lease: variant == 1,
                lease: if variant < 5 { 0 } else { lease },
            }
        },
    )
}

fn delete() -> impl Strategy<Value = DeleteRange> {
    (key_range(), any::<bool>()).prop_map(|((key, range_end), prev_kv)| DeleteRange {
        key,
        range_end,
        prev_kv,
    })
}

/// A read of the current revision, or of one of `revisions`.
pub(crate) fn range(revisions: std::ops::Range<i64>) -> impl Strategy<Value = Range> {
    let revision = prop_oneof![Just(CURRENT_REVISION), revisions];
    let order = prop_oneof![
        Just(SortOrder::None),
        Just(SortOrder::Ascend),
        Just(SortOrder::Descend)
    ];
    let target = prop_oneof![
        Just(SortTarget::Key),
        Just(SortTarget::Mod),
        Just(SortTarget::Value)
    ];

    (
        key_range(),
        revision,
        order,
        target,
        0..4_i64,
        any::<bool>(),
    )
        .prop_map(
            |((key, range_end), revision, sort_order, sort_target, limit, keys_only)| Range {
                key,
                range_end,
                revision,
                sort_order,
                sort_target,
                limit,
                keys_only,
                ..Range::default()
            },
        )
}

fn compare() -> impl Strategy<Value = Compare> {
    let target = prop_oneof![
        (0..4_i64).prop_map(CompareTarget::Version),
        value().prop_map(CompareTarget::Value),
        Just(CompareTarget::Create(0)),
    ];
    let result = prop_oneof![
        Just(CompareResult::Equal),
        Just(CompareResult::NotEqual),
        Just(CompareResult::Greater)
    ];

    (key(), target, result).prop_map(|(key, target, result)| Compare {
        key,
        range_end: Bytes::new(),
        result,
        target,
    })
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        put().prop_map(Op::Put),
        delete().prop_map(Op::DeleteRange),
        range(0..30).prop_map(Op::Range),
    ]
}

/// One of a few leases, which may or may not exist when the command is applied.
fn lease() -> impl Strategy<Value = i64> {
    prop::sample::select(&[-5_i64, 1, 2, 3])
}

/// The clock usually advances by less than the TTLs, and sometimes by more.
fn lease_command() -> impl Strategy<Value = Command> {
    let now = || prop_oneof![3 => 0..30_000_u64, 1 => 0..900_000_u64];
    let ids = || prop::collection::vec(lease(), 0..4);
    prop_oneof![
        4 => (lease(), 0..60_i64, now())
            .prop_map(|(id, ttl_s, now_ms)| Command::LeaseGrant(LeaseGrant { id, ttl_s, now_ms })),
        1 => lease().prop_map(|id| Command::LeaseRevoke(LeaseRevoke { id })),
        2 => (ids(), now()).prop_map(|(ids, now_ms)| Command::LeaseRenew(LeaseRenew { ids, now_ms })),
        2 => (ids(), now()).prop_map(|(ids, now_ms)| Command::LeaseExpire(LeaseExpire { ids, now_ms })),
    ]
}

/// A command that could be in the log.
pub(crate) fn command() -> impl Strategy<Value = Command> {
    let ops = || prop::collection::vec(op(), 0..4);
    prop_oneof![
        6 => put().prop_map(Command::Put),
        2 => delete().prop_map(Command::DeleteRange),
        2 => (prop::collection::vec(compare(), 0..2), ops(), ops())
            .prop_map(|(compare, success, failure)| Command::Txn(Txn { compare, success, failure })),
        1 => (0..40_i64).prop_map(|revision| Command::Compact(Compact { revision })),
        3 => lease_command(),
    ]
}

/// Small buffers, so that tests reach their limits.
pub(crate) fn options() -> Options {
    let sled = SledOptions {
        cache_bytes: 1 << 20,
        ..SledOptions::default()
    };
    Options {
        cache_bytes: 64 << 10,
        sled,
        ..Options::default()
    }
}

/// A random number generator with a seed (splitmix64).
pub(crate) struct SeededRng(u64);

impl SeededRng {
    pub(crate) fn new(seed: u64) -> SeededRng {
        SeededRng(seed)
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    pub(crate) fn next_below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }
}

/// The command at an index of the generated log, which depends only on the index. Most commands are
/// puts of 200 keys. There are 20 leases, and the clock advances by 100 ms per entry.
pub(crate) fn generated_command_at(index: u64) -> Command {
    let mut rng = SeededRng::new(index);
    let key = Bytes::from(format!("key-{:03}", rng.next_below(200)));
    let lease_id = |number: u64| number.cast_signed() % 20 + 1;

    // Each numbered arm has a probability of 1/24. The other 17 numbers give a plain put.
    match rng.next_below(24) {
        20 => Command::LeaseGrant(LeaseGrant {
            id: lease_id(index),
            ttl_s: 60,
            now_ms: index * 100,
        }),
        21 => Command::LeaseRenew(LeaseRenew {
            ids: (1..20).step_by(3).collect(),
            now_ms: index * 100,
        }),
        22 => Command::LeaseExpire(LeaseExpire {
            ids: (1..=20).collect(),
            now_ms: index * 100,
        }),
        // Rejected if the lease does not exist.
        23 => Command::Put(Put {
            key,
            lease: lease_id(rng.next_u64() % 100),
            ..Put::default()
        }),
        0 => Command::DeleteRange(DeleteRange {
            key,
            ..DeleteRange::default()
        }),
        1 => Command::Txn(Txn {
            compare: Vec::new(),
            success: (0..4)
                .map(|n| {
                    Op::Put(Put {
                        key: Bytes::from(format!("txn-{n}")),
                        value: key.clone(),
                        ..Put::default()
                    })
                })
                .collect(),
            failure: Vec::new(),
        }),
        2 => Command::Compact(Compact {
            revision: (index / 2).cast_signed(),
        }),
        _ => {
            let size = if rng.next_below(50) == 0 {
                20_000
            } else {
                10 + rng.next_below(300)
            };
            let value = Bytes::from(vec![
                b'a' + (index % 26) as u8;
                usize::try_from(size).expect("small")
            ]);
            Command::Put(Put {
                key,
                value,
                ..Put::default()
            })
        }
    }
}

/// Applies the generated log in batches, from the first unapplied entry up to `last_index`.
pub(crate) fn apply_generated_log(store: &Store, last_index: u64, batch_size: u64) {
    let mut next = store.applied().map_or(1, |point| point.index + 1);
    while next <= last_index {
        let last = (next + batch_size - 1).min(last_index);
        let entries: Vec<_> = (next..=last)
            .map(|index| (index, Some(generated_command_at(index))))
            .collect();
        let raft_state = Bytes::from(format!("raft {last}"));
        store.apply(&entries, raft_state).expect("applies");
        next = last + 1;
    }
}

/// Removes all compacted records from the storage engine.
pub(crate) fn sweep(store: &Store) {
    while store.sweep_step().expect("sweeps") == SweepStep::Removed {}
}

/// A range of all keys.
pub(crate) fn all_keys() -> Range {
    Range {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        ..Range::default()
    }
}

/// The replicated state besides records.
pub(crate) fn metadata(store: &Store) -> Vec<MetadataEntry> {
    store.with_state(|state| state.metadata().collect())
}

/// Installs a snapshot of one store in another. It uses the packed encoding, in which compressed
/// values stay compressed, as nodes of this release do.
pub(crate) fn transfer_snapshot(source: &Store, target: &Store, chunk_bytes: usize) {
    let view = source.snapshot().expect("a view");
    install_snapshot_view(SnapshotEncoding::Packed, &view, target, chunk_bytes);
}

/// Installs an open snapshot in a store, and returns the total size of its chunks.
pub(crate) fn install_snapshot_view(
    encoding: SnapshotEncoding,
    view: &SnapshotView,
    target: &Store,
    chunk_bytes: usize,
) -> usize {
    let mut install = target
        .begin_install(view.header_in(encoding))
        .expect("begins");
    let mut bytes = 0;
    let resume_from = None;
    for chunk in view
        .chunks_in(encoding, resume_from, chunk_bytes)
        .expect("reads")
    {
        let chunk = chunk.expect("a chunk");
        install.push(&chunk).expect("is accepted");
        bytes += chunk.len();
    }

    target
        .install(install.finish().expect("complete"))
        .expect("installs");
    bytes
}
