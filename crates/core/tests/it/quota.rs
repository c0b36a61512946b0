//! Prefix quotas: their counters are compared with a recount of the stored records, and their
//! decisions with the result of the same command without quotas.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    Command, Compact, DeleteRange, Effects, Error, ExceededLimit, KeyUsage, LogCommand, Op,
    Outcome, PREFIX_BYTES_MAX, Put, QUOTAS_MAX, Quota, QuotaChange, QuotaChangeError, Record,
    State, Txn, WRITE_OVERHEAD_BYTES, prefix_end,
};
use proptest::prelude::*;

use crate::generate::{self, Step};
use crate::memory_store::MemoryStore;

#[derive(Clone, Default)]
struct Fixture {
    state: State,
    store: MemoryStore,
}

impl Fixture {
    fn apply_with_quotas(&mut self, command: &Command) -> Outcome {
        let entry = LogCommand::WithQuotas {
            command: command.clone(),
            origin: None,
        };
        let mut effects = Effects::default();
        let outcome = entry.apply_resolved(
            &mut self.state,
            &self.store,
            command,
            &mut effects,
            &mut Vec::new(),
        );

        self.store.save_effects(effects);
        outcome.expect("no read fails")
    }

    /// Applies a change, and asserts that `check_quota_change` has predicted whether it succeeds.
    fn change_quota(&mut self, change: &QuotaChange) -> Result<(), QuotaChangeError> {
        let expected = self.state.check_quota_change(change);
        let outcome = self.apply_with_quotas(&change.to_command());
        assert_eq!(outcome.result.is_ok(), expected.is_ok());
        expected
    }

    fn compact(&mut self, revision: i64) {
        let outcome = self.apply_with_quotas(&Command::Compact(Compact { revision }));
        outcome.result.expect("the revision exists");
    }

    /// Computes the usage from the records, without the key index.
    fn recount(&self, prefix: &[u8]) -> KeyUsage {
        let mut by_key: BTreeMap<&Bytes, KeyUsage> = BTreeMap::new();
        for (at, record) in &self.store.records {
            if !record.key().starts_with(prefix) {
                continue;
            }

            let (is_put, value_bytes) = match record {
                Record::Put(kv) => (true, kv.value.len()),
                Record::Delete { .. } => (false, 0),
            };
            let bytes = (record.key().len() + value_bytes) as u64 + WRITE_OVERHEAD_BYTES;
            let usage = by_key.entry(record.key()).or_default();
            usage.keys = u64::from(is_put);
            // Of a key's compacted writes, only the last one counts, and only if it is a put.
            if at.main <= self.state.compacted() {
                usage.bytes = if is_put { bytes } else { 0 };
            } else {
                usage.bytes += bytes;
            }
        }

        KeyUsage {
            bytes: by_key.values().map(|usage| usage.bytes).sum(),
            keys: by_key.values().map(|usage| usage.keys).sum(),
        }
    }

    fn assert_counters_match_recount(&self) {
        for status in self.state.quota_statuses() {
            assert_eq!(status.usage, self.recount(&status.quota.prefix));
        }
        assert_eq!(self.state.prefix_usage(b""), self.recount(b""));
    }

    /// Whether a quota forbids the writes that lead from `self` to `after`.
    fn quota_forbids(&self, quota: &Quota, after: &Fixture) -> bool {
        let has_put = after.store.records.iter().any(|(at, record)| {
            at.main > self.state.revision()
                && matches!(record, Record::Put(kv) if kv.key.starts_with(&quota.prefix))
        });
        let usage = after.recount(&quota.prefix);
        let adds_keys = usage.keys > self.recount(&quota.prefix).keys;

        (has_put && quota.bytes_max.is_some_and(|max| usage.bytes > max))
            || (adds_keys && quota.keys_max.is_some_and(|max| usage.keys > max))
    }

    /// Applies a command with quotas. It must be rejected without any change if `quota_forbids`
    /// says so, and otherwise have the same result as without quotas.
    fn apply_and_verify(&mut self, command: &Command) {
        let before = self.clone();
        let mut unlimited = self.clone();
        let unlimited_outcome = unlimited.store.apply(&mut unlimited.state, command);
        let is_forbidden = self
            .state
            .quota_statuses()
            .iter()
            .any(|status| before.quota_forbids(&status.quota, &unlimited));

        let outcome = self.apply_with_quotas(command);
        if is_forbidden {
            assert_eq!(outcome.result, Err(Error::NoSpace));
            assert_eq!(self.state, before.state);
            assert_eq!(self.store.records, before.store.records);
            assert!(
                self.state
                    .quota_violation(command, outcome.revision)
                    .is_some()
            );
        } else {
            assert_eq!(outcome, unlimited_outcome);
            assert_eq!(self.state, unlimited.state);
        }
    }

    fn restart(&mut self) {
        let restored = self.store.restore(&self.state);
        assert_eq!(restored, self.state);
        self.state = restored;
    }
}

fn limit_keys(prefix: &str, keys_max: u64) -> QuotaChange {
    QuotaChange::Set(Quota {
        prefix: prefix.to_owned().into(),
        bytes_max: None,
        keys_max: Some(keys_max),
    })
}

fn put_numbered_keys(prefix: &str, numbers: impl Iterator<Item = u32>) -> Command {
    let puts = numbers.map(|number| {
        Op::Put(Put {
            key: format!("{prefix}{number:05}").into(),
            ..Put::default()
        })
    });
    Command::Txn(Txn {
        success: puts.collect(),
        ..Txn::default()
    })
}

fn delete_prefix(prefix: &'static str) -> Command {
    Command::DeleteRange(DeleteRange {
        key: prefix.into(),
        range_end: prefix_end(prefix.as_bytes()),
        prev_kv: false,
    })
}

fn quota_change() -> impl Strategy<Value = QuotaChange> {
    let prefixes: Vec<&'static [u8]> = vec![b"a", b"a", b"aa", b"b", b"\0", b"\xff"];
    let prefix = prop::sample::select(prefixes).prop_map(Bytes::from_static);
    let limits = (prop::option::of(0..900_u64), prop::option::of(0..4_u64));

    prop_oneof![
        1 => prefix.clone().prop_map(QuotaChange::Remove),
        5 => (prefix, limits).prop_map(|(prefix, (bytes_max, keys_max))| {
            QuotaChange::Set(Quota { prefix, bytes_max, keys_max })
        }),
    ]
}

proptest! {
    #[test]
    fn counters_and_decisions_match_a_recount(
        rounds in prop::collection::vec((quota_change(), generate::steps(30)), 1..6),
    ) {
        let mut fixture = Fixture::default();
        for (change, steps) in rounds {
            let _ = fixture.change_quota(&change);
            for step in steps {
                match step {
                    Step::Apply(command) => fixture.apply_and_verify(&command),
                    // Reads cannot change the usage, so each is replaced by a compaction. Its small
                    // random `limit` serves as the distance from the current revision.
                    Step::Read(range) => {
                        let revision = fixture.state.revision() - range.limit;
                        fixture.apply_and_verify(&Command::Compact(Compact { revision }));
                    }
                    Step::Sweep(max_keys) | Step::InterruptedSweep { max_keys, .. } => {
                        let swept = fixture.state.sweep(None, max_keys);
                        fixture.store.delete_swept(&swept);
                    }
                    Step::Restart => fixture.restart(),
                }
                fixture.assert_counters_match_recount();
            }
        }
    }
}

#[test]
fn counters_stay_exact_while_index_pages_split_and_merge() {
    let mut fixture = Fixture::default();
    fixture.change_quota(&limit_keys("b/", 6000)).unwrap();
    let commands = [
        put_numbered_keys("a/", 0..300),
        put_numbered_keys("c/", 0..300),
        put_numbered_keys("b/", (0..10_000).step_by(2)),
        // Rejected and rolled back, after it has split most pages.
        put_numbered_keys("b/", 0..10_000),
        put_numbered_keys("b/", 0..900),
        delete_prefix("b/03"),
        put_numbered_keys("b/", 2900..3100),
        delete_prefix("b/"),
        put_numbered_keys("b/", 0..10),
        put_numbered_keys("b/", 0..10),
    ];

    for command in commands {
        let revision = fixture.state.revision();
        fixture.apply_and_verify(&command);
        fixture.assert_counters_match_recount();

        fixture.apply_with_quotas(&Command::Compact(Compact { revision }));
        fixture.assert_counters_match_recount();

        let keys_per_slice = 100;
        fixture.store.sweep(&mut fixture.state, keys_per_slice);
        fixture.assert_counters_match_recount();
    }
    assert_eq!(fixture.state.quota_statuses()[0].rejected_writes, 1);
}

#[test]
fn rewriting_one_key_fills_the_quota_until_a_compaction() {
    let write = put_numbered_keys("jobs/", 0..1);
    let bytes_max = 3 * ("jobs/00000".len() as u64 + WRITE_OVERHEAD_BYTES);
    let mut fixture = Fixture::default();
    let quota = Quota {
        prefix: "jobs/".into(),
        bytes_max: Some(bytes_max),
        keys_max: None,
    };
    fixture.change_quota(&QuotaChange::Set(quota)).unwrap();

    for _ in 0..3 {
        fixture.apply_with_quotas(&write).result.unwrap();
    }
    let rejected = fixture.apply_with_quotas(&write);
    let violation = fixture
        .state
        .quota_violation(&write, rejected.revision)
        .unwrap();
    assert_eq!(violation.prefix, "jobs/");
    assert_eq!(violation.limit, ExceededLimit::Bytes(bytes_max));
    assert_eq!(fixture.state.alarms().count(), 0);

    fixture.compact(rejected.revision);
    fixture.apply_with_quotas(&write).result.unwrap();
}

#[test]
fn invalid_changes_are_rejected() {
    let mut fixture = Fixture::default();
    fixture.change_quota(&limit_keys("a/b/", 1)).unwrap();

    for nested in ["a/", "a/b/c"] {
        let expected = QuotaChangeError::Nested("a/b/".into());
        assert_eq!(fixture.change_quota(&limit_keys(nested, 1)), Err(expected));
    }
    for invalid in [String::new(), "x".repeat(PREFIX_BYTES_MAX + 1)] {
        let result = fixture.change_quota(&limit_keys(&invalid, 1));
        assert_eq!(result, Err(QuotaChangeError::InvalidPrefix));
    }
    let result = fixture.change_quota(&QuotaChange::Remove("a/".into()));
    assert_eq!(result, Err(QuotaChangeError::NotFound));

    // A full table rejects a new quota, but still accepts a change of an existing one.
    for number in 1..QUOTAS_MAX {
        fixture
            .change_quota(&limit_keys(&format!("{number}/"), 1))
            .unwrap();
    }
    assert_eq!(
        fixture.change_quota(&limit_keys("z", 1)),
        Err(QuotaChangeError::TooMany)
    );
    fixture.change_quota(&limit_keys("a/b/", 2)).unwrap();
    fixture.restart();
}
