//! Reads the values that commands need, before the state is locked to apply them.
//!
//! Only the applying thread changes the state, so a command reads values that either exist now or
//! were written by an earlier command of the same call. Values that are not prefetched, such as
//! those beyond [`VALUES_MAX`], are read with the state locked. This is correct, but delays other
//! requests.
//!
//! Kubernetes updates a key with a transaction that compares its revision, and reads the key if
//! that fails, which is rare. If the key index shows that the comparison will succeed, the value is
//! not prefetched.
//!
//! `LiveGeneration` is the open store: its state in memory and its storage engine. `Command::bare`
//! strips the caller's identity (`Command::As`). `Command::Standby` replicates another cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    Command, CompareTarget, DeleteRange, KeyValue, Op, Put, Range, Revision, State, Txn,
};

use crate::{error::StoreFault, live::LiveGeneration};

/// Maximum number of values prefetched per call.
const VALUES_MAX: usize = 4096;
/// A transaction with more operations, such as that of an undo, takes more than a millisecond.
const QUICK_OPERATIONS_MAX: usize = 2048;

/// The values that `commands` will need, if they are in the engine now.
pub(crate) fn prefetch<'a>(
    live: &LiveGeneration,
    commands: impl Iterator<Item = &'a Command> + Clone,
) -> Result<BTreeMap<Revision, KeyValue>, StoreFault> {
    let revisions = plan_prefetch(&live.core.read().state, commands.clone());

    // Values beyond the limit are read while the state changes, where a damaged one would force a
    // restart. If the store has known damage, check them now, while the call can still be retried.
    if revisions.len() == VALUES_MAX && live.damage.lock().count() > 0 {
        let all_revisions = plan_prefetch_with_limit(&live.core.read().state, commands, usize::MAX);
        check_readable(live, &all_revisions)?;
    }

    fetch_values(live, revisions)
}

/// Fails if the value of one of these revisions is damaged. The values are only cached.
pub(crate) fn check_readable(
    live: &LiveGeneration,
    revisions: &[Revision],
) -> Result<(), StoreFault> {
    revisions
        .iter()
        .try_for_each(|revision| live.get_value(*revision).map(drop))
}

/// The revisions to prefetch for a transaction, and the memory for everything that it may read.
pub(crate) fn plan_txn(state: &State, txn: &Txn) -> (Vec<Revision>, usize) {
    let mut ranges = Vec::new();
    collect_txn_reads(txn, &mut ranges);

    let mut revisions = Vec::new();
    let mut bytes = 0_usize;
    // Errors are ignored here, because the transaction will return them.
    for plan in ranges.iter().filter_map(|range| state.plan(range).ok()) {
        revisions.extend(
            needed_revisions(&plan)
                .iter()
                .take(VALUES_MAX - revisions.len()),
        );
        bytes = bytes.saturating_add(plan.memory_bytes());
    }
    (revisions, bytes)
}

/// The revisions whose values a read is likely to need. There are none if the key index can answer
/// it, because it asks only for keys.
fn needed_revisions(plan: &kv_core::Plan) -> &[Revision] {
    let needs_no_values = plan.is_in_index();
    if needs_no_values {
        &[]
    } else {
        plan.revisions()
    }
}

/// The values of those revisions that are in the engine now.
pub(crate) fn fetch_values(
    live: &LiveGeneration,
    revisions: Vec<Revision>,
) -> Result<BTreeMap<Revision, KeyValue>, StoreFault> {
    let mut values = BTreeMap::new();
    for revision in revisions {
        if let Some(kv) = live.get_value(revision)? {
            values.insert(revision, kv);
        }
    }
    Ok(values)
}

fn plan_prefetch<'a>(state: &State, commands: impl Iterator<Item = &'a Command>) -> Vec<Revision> {
    plan_prefetch_with_limit(state, commands, VALUES_MAX)
}

/// The first revisions whose values these commands are likely to need.
pub(crate) fn plan_prefetch_with_limit<'a>(
    state: &State,
    commands: impl Iterator<Item = &'a Command>,
    limit: usize,
) -> Vec<Revision> {
    let mut ranges = Vec::new();
    for command in commands {
        collect_command_reads(state, command, &mut ranges);
    }

    let mut revisions = Vec::new();
    for range in &ranges {
        // Errors are ignored here, because the command will return them.
        if let Ok(plan) = state.plan(range) {
            revisions.extend(needed_revisions(&plan).iter().take(limit - revisions.len()));
        }
        if revisions.len() == limit {
            break;
        }
    }
    revisions
}

/// Whether a command may take long to apply, because it needs values, or writes many keys or an
/// unknown number.
pub(crate) fn may_take_long(state: &State, command: &Command) -> bool {
    match command.bare() {
        Command::DeleteRange(delete) if !delete.range_end.is_empty() => return true,
        Command::Txn(txn) if txn.success.len() > QUICK_OPERATIONS_MAX || deletes_range(txn) => {
            return true;
        }
        // Ending a lease deletes all its keys.
        Command::LeaseRevoke(_) | Command::LeaseExpire(_) => return true,
        Command::Standby(_) => return true,
        _ => {}
    }

    let mut ranges = Vec::new();
    collect_command_reads(state, command, &mut ranges);
    !ranges.is_empty()
}

fn deletes_range(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::DeleteRange(delete) => !delete.range_end.is_empty(),
        Op::Txn(txn) => deletes_range(txn),
        Op::Put(_) | Op::Range(_) => false,
    })
}

/// Adds the ranges whose values a command reads to `ranges`.
fn collect_command_reads(state: &State, command: &Command, ranges: &mut Vec<Range>) {
    match command.bare() {
        Command::Put(put) => collect_put_reads(put, ranges),
        Command::DeleteRange(delete) => collect_delete_reads(delete, ranges),
        Command::Txn(txn) if can_skip_failure_branch(state, txn) => {
            collect_op_reads(&txn.success, ranges)
        }
        Command::Txn(txn) => collect_txn_reads(txn, ranges),
        Command::Compact(_)
        | Command::Auth(_)
        | Command::As { .. }
        | Command::LeaseGrant(_)
        | Command::LeaseRevoke(_)
        | Command::LeaseRenew(_)
        | Command::LeaseExpire(_)
        | Command::Alarm(_)
        | Command::Standby(_) => {}
    }
}

fn range_request(key: &Bytes, range_end: &Bytes) -> Range {
    Range {
        key: key.clone(),
        range_end: range_end.clone(),
        ..Range::default()
    }
}

fn collect_put_reads(put: &Put, ranges: &mut Vec<Range>) {
    if put.prev_kv || put.ignore_value || put.ignore_lease {
        ranges.push(range_request(&put.key, &Bytes::new()));
    }
}

fn collect_delete_reads(delete: &DeleteRange, ranges: &mut Vec<Range>) {
    if delete.prev_kv {
        ranges.push(range_request(&delete.key, &delete.range_end));
    }
}

/// Whether a transaction succeeds in this state, and would otherwise only read the one key that it
/// compares. It can still fail, but only if an earlier command of the same call writes that key,
/// whose value is then in memory.
fn can_skip_failure_branch(state: &State, txn: &Txn) -> bool {
    let ([compare], [Op::Range(read)]) = (&txn.compare[..], &txn.failure[..]) else {
        return false;
    };
    let is_one_key =
        compare.range_end.is_empty() && read.range_end.is_empty() && read.key == compare.key;
    let reads_current_revision = read.revision == 0;
    // `holds_by_index` evaluates a comparison with the key index alone; `None` if it cannot.
    is_one_key && reads_current_revision && state.holds_by_index(compare) == Some(true)
}

/// The reads of a transaction's comparisons and of both its branches.
fn collect_txn_reads(txn: &Txn, ranges: &mut Vec<Range>) {
    for compare in &txn.compare {
        // The key index answers comparisons of versions and revisions without reading a value.
        if matches!(
            compare.target,
            CompareTarget::Value(_) | CompareTarget::Lease(_)
        ) {
            ranges.push(range_request(&compare.key, &compare.range_end));
        }
    }

    collect_op_reads(&txn.success, ranges);
    collect_op_reads(&txn.failure, ranges);
}

fn collect_op_reads(ops: &[Op], ranges: &mut Vec<Range>) {
    for op in ops {
        match op {
            Op::Put(put) => collect_put_reads(put, ranges),
            Op::DeleteRange(delete) => collect_delete_reads(delete, ranges),
            Op::Range(range) => ranges.push(range.clone()),
            Op::Txn(txn) => collect_txn_reads(txn, ranges),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, convert::Infallible};

    use kv_core::{Compare, CompareResult, Effects, Record, Values};
    use proptest::prelude::*;

    use super::*;

    /// Has all values, and notes which ones are read.
    #[derive(Default)]
    struct RecordingValues {
        values: BTreeMap<Revision, KeyValue>,
        reads: RefCell<Vec<Revision>>,
    }

    impl Values for RecordingValues {
        type Error = Infallible;

        fn get(&self, revision: Revision) -> Result<KeyValue, Infallible> {
            self.reads.borrow_mut().push(revision);
            Ok(self.values[&revision].clone())
        }
    }

    fn apply(state: &mut State, recorder: &mut RecordingValues, command: &Command) {
        let mut effects = Effects::default();
        let Ok(_) = state.apply(recorder, command, &mut effects);
        for (revision, record) in effects.records {
            if let Record::Put(kv) = record {
                recorder.values.insert(revision, kv);
            }
        }
    }

    fn put(key: &'static str) -> Put {
        Put {
            key: key.into(),
            value: "value".into(),
            ..Put::default()
        }
    }

    /// The key `a` is at revision 2, and `b` at 3.
    fn populated_state() -> (State, RecordingValues) {
        let mut state = State::new();
        let mut recorder = RecordingValues::default();
        for key in ["a", "b"] {
            apply(&mut state, &mut recorder, &Command::Put(put(key)));
        }
        (state, recorder)
    }

    /// An update as Kubernetes sends it: puts `key` if it equals `target`, and otherwise reads.
    fn update_txn(key: &'static str, target: CompareTarget, read: Range) -> Command {
        Command::Txn(Txn {
            compare: vec![Compare {
                key: key.into(),
                range_end: Bytes::new(),
                result: CompareResult::Equal,
                target,
            }],
            success: vec![Op::Put(put(key))],
            failure: vec![Op::Range(read)],
        })
    }

    #[test]
    fn an_update_reads_its_key_only_after_a_conflict() {
        let (state, _) = populated_state();
        // `a` is at revision 2, so the comparison with revision 1 is a conflict.
        for (revision, reads) in [(2, 0), (1, 1)] {
            let read = range_request(&"a".into(), &Bytes::new());
            let update = update_txn("a", CompareTarget::Mod(revision), read);
            assert_eq!(plan_prefetch(&state, [&update].into_iter()).len(), reads);
            assert_eq!(may_take_long(&state, &update), reads > 0);
        }
    }

    #[test]
    fn a_very_large_transaction_takes_long() {
        for (puts, is_long) in [(128, false), (QUICK_OPERATIONS_MAX + 1, true)] {
            let txn = Txn {
                success: vec![Op::Put(put("a")); puts],
                ..Txn::default()
            };
            assert_eq!(may_take_long(&State::new(), &Command::Txn(txn)), is_long);
        }
    }

    fn update_strategy() -> impl Strategy<Value = Command> {
        let key = || prop::sample::select(vec!["a", "b", "c"]);
        let target = prop_oneof![
            4 => (0..5_i64).prop_map(CompareTarget::Mod),
            1 => Just(CompareTarget::Value("value".into())),
            1 => Just(CompareTarget::Lease(0)),
        ];

        let read = (key(), prop::bool::weighted(0.2), prop::bool::weighted(0.2));
        let read = read.prop_map(|(key, is_range, is_past)| Range {
            revision: if is_past { 3 } else { 0 },
            ..range_request(&key.into(), &if is_range { "z" } else { "" }.into())
        });

        (key(), target, read).prop_map(|(key, target, read)| update_txn(key, target, read))
    }

    proptest! {
        #[test]
        fn every_existing_value_that_is_read_was_prefetched(commands in prop::collection::vec(update_strategy(), 1..6)) {
            let (mut state, mut recorder) = populated_state();
            let initial_revision = state.revision();
            let planned = plan_prefetch(&state, commands.iter());

            for command in &commands {
                apply(&mut state, &mut recorder, command);
            }

            for revision in recorder.reads.into_inner() {
                prop_assert!(revision.main > initial_revision || planned.contains(&revision), "{revision:?}");
            }
        }
    }
}
