//! Reads the values that commands need, before the state is locked to apply them.
//!
//! Only the applier changes the state, so a command reads values that either exist now or were
//! written by an earlier command of the same call. Values that are not prefetched, such as those
//! beyond [`VALUES_MAX`], are read with the state locked. This is correct, but delays other
//! requests.
//!
//! Kubernetes updates a key with a transaction that compares its revision, and reads the key if
//! that fails, which is rare. The index tells beforehand that it will succeed, so that value is not
//! read.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    Command, CompareTarget, DeleteRange, KeyValue, Op, Put, Range, Revision, State, Txn,
};

use crate::{error::StoreFault, live::Live};

/// Maximum number of values prefetched per call.
const VALUES_MAX: usize = 4096;
/// A transaction with more operations, such as that of an undo, takes more than a millisecond.
const QUICK_OPERATIONS_MAX: usize = 2048;

/// The values that `commands` will need, if they are in the engine now.
pub(crate) fn prefetch<'a>(
    live: &Live,
    commands: impl Iterator<Item = &'a Command> + Clone,
) -> Result<BTreeMap<Revision, KeyValue>, StoreFault> {
    let revisions = planned(&live.core.read().state, commands.clone());
    // Damage that is met after the state has begun to change costs a restart.
    if revisions.len() == VALUES_MAX && live.findings.lock().count() > 0 {
        let all = planned_up_to(&live.core.read().state, commands, usize::MAX);
        check_readable(live, &all)?;
    }
    fetch(live, revisions)
}

/// Reads values, and keeps them only in the cache.
pub(crate) fn check_readable(live: &Live, revisions: &[Revision]) -> Result<(), StoreFault> {
    revisions
        .iter()
        .try_for_each(|at| live.value(*at).map(drop))
}

/// The revisions to prefetch for a transaction, and the memory for everything that it may read.
pub(crate) fn plan_txn(state: &State, txn: &Txn) -> (Vec<Revision>, usize) {
    let mut wanted = Vec::new();
    reads_of_txn(txn, &mut wanted);
    let mut revisions = Vec::new();
    let mut bytes = 0_usize;
    // Errors are ignored here, because the transaction will return them.
    for plan in wanted.iter().filter_map(|range| state.plan(range).ok()) {
        revisions.extend(needed(&plan).iter().take(VALUES_MAX - revisions.len()));
        bytes = bytes.saturating_add(plan.memory_bytes());
    }
    (revisions, bytes)
}

/// The revisions whose values a read is likely to need.
fn needed(plan: &kv_core::Plan) -> &[Revision] {
    if plan.is_in_index() {
        &[]
    } else {
        plan.revisions()
    }
}

/// The values of those revisions that are in the engine now.
pub(crate) fn fetch(
    live: &Live,
    revisions: Vec<Revision>,
) -> Result<BTreeMap<Revision, KeyValue>, StoreFault> {
    let mut values = BTreeMap::new();
    for at in revisions {
        if let Some(kv) = live.value(at)? {
            values.insert(at, kv);
        }
    }
    Ok(values)
}

fn planned<'a>(state: &State, commands: impl Iterator<Item = &'a Command>) -> Vec<Revision> {
    planned_up_to(state, commands, VALUES_MAX)
}

/// The first revisions whose values these commands are likely to need.
pub(crate) fn planned_up_to<'a>(
    state: &State,
    commands: impl Iterator<Item = &'a Command>,
    limit: usize,
) -> Vec<Revision> {
    let mut wanted = Vec::new();
    for command in commands {
        reads_of(state, command, &mut wanted);
    }
    let mut revisions = Vec::new();
    for range in &wanted {
        // Errors are ignored here, because the command will return them.
        if let Ok(plan) = state.plan(range) {
            revisions.extend(needed(&plan).iter().take(limit - revisions.len()));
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
    let mut wanted = Vec::new();
    reads_of(state, command, &mut wanted);
    !wanted.is_empty()
}

fn deletes_range(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::DeleteRange(delete) => !delete.range_end.is_empty(),
        Op::Txn(txn) => deletes_range(txn),
        Op::Put(_) | Op::Range(_) => false,
    })
}

fn reads_of(state: &State, command: &Command, wanted: &mut Vec<Range>) {
    match command.bare() {
        Command::Put(put) => reads_of_put(put, wanted),
        Command::DeleteRange(delete) => reads_of_delete(delete, wanted),
        Command::Txn(txn) if skips_its_failure(state, txn) => reads_of_ops(&txn.success, wanted),
        Command::Txn(txn) => reads_of_txn(txn, wanted),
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

fn whole(key: &Bytes, range_end: &Bytes) -> Range {
    Range {
        key: key.clone(),
        range_end: range_end.clone(),
        ..Range::default()
    }
}

fn reads_of_put(put: &Put, wanted: &mut Vec<Range>) {
    if put.prev_kv || put.ignore_value || put.ignore_lease {
        wanted.push(whole(&put.key, &Bytes::new()));
    }
}

fn reads_of_delete(delete: &DeleteRange, wanted: &mut Vec<Range>) {
    if delete.prev_kv {
        wanted.push(whole(&delete.key, &delete.range_end));
    }
}

/// Whether a transaction succeeds in this state, and would otherwise only read the one key that it
/// compares. It can still fail, but only if an earlier command of the same call writes that key,
/// whose value is then in memory.
fn skips_its_failure(state: &State, txn: &Txn) -> bool {
    let ([compare], [Op::Range(read)]) = (&txn.compare[..], &txn.failure[..]) else {
        return false;
    };
    let is_one_key =
        compare.range_end.is_empty() && read.range_end.is_empty() && read.key == compare.key;
    is_one_key && read.revision == 0 && state.holds_by_index(compare) == Some(true)
}

/// The reads of a transaction's comparisons and of both its branches.
fn reads_of_txn(txn: &Txn, wanted: &mut Vec<Range>) {
    for compare in &txn.compare {
        if matches!(
            compare.target,
            CompareTarget::Value(_) | CompareTarget::Lease(_)
        ) {
            wanted.push(whole(&compare.key, &compare.range_end));
        }
    }
    reads_of_ops(&txn.success, wanted);
    reads_of_ops(&txn.failure, wanted);
}

fn reads_of_ops(ops: &[Op], wanted: &mut Vec<Range>) {
    for op in ops {
        match op {
            Op::Put(put) => reads_of_put(put, wanted),
            Op::DeleteRange(delete) => reads_of_delete(delete, wanted),
            Op::Range(range) => wanted.push(range.clone()),
            Op::Txn(txn) => reads_of_txn(txn, wanted),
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
    struct Noted {
        values: BTreeMap<Revision, KeyValue>,
        read: RefCell<Vec<Revision>>,
    }

    impl Values for Noted {
        type Error = Infallible;

        fn get(&self, at: Revision) -> Result<KeyValue, Infallible> {
            self.read.borrow_mut().push(at);
            Ok(self.values[&at].clone())
        }
    }

    fn apply(state: &mut State, noted: &mut Noted, command: &Command) {
        let mut effects = Effects::default();
        let Ok(_) = state.apply(noted, command, &mut effects);
        for (at, record) in effects.records {
            if let Record::Put(kv) = record {
                noted.values.insert(at, kv);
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
    fn filled() -> (State, Noted) {
        let mut state = State::new();
        let mut noted = Noted::default();
        for key in ["a", "b"] {
            apply(&mut state, &mut noted, &Command::Put(put(key)));
        }
        (state, noted)
    }

    fn update(key: &'static str, target: CompareTarget, read: Range) -> Command {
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
        let (state, _) = filled();
        for (revision, reads) in [(2, 0), (1, 1)] {
            let read = whole(&"a".into(), &Bytes::new());
            let update = update("a", CompareTarget::Mod(revision), read);
            assert_eq!(planned(&state, [&update].into_iter()).len(), reads);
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

    fn updates() -> impl Strategy<Value = Command> {
        let key = || prop::sample::select(vec!["a", "b", "c"]);
        let target = prop_oneof![
            4 => (0..5_i64).prop_map(CompareTarget::Mod),
            1 => Just(CompareTarget::Value("value".into())),
            1 => Just(CompareTarget::Lease(0)),
        ];
        let read = (key(), prop::bool::weighted(0.2), prop::bool::weighted(0.2));
        let read = read.prop_map(|(key, is_range, is_past)| Range {
            revision: if is_past { 3 } else { 0 },
            ..whole(&key.into(), &if is_range { "z" } else { "" }.into())
        });
        (key(), target, read).prop_map(|(key, target, read)| update(key, target, read))
    }

    proptest! {
        #[test]
        fn every_earlier_value_that_is_read_was_planned(commands in prop::collection::vec(updates(), 1..6)) {
            let (mut state, mut noted) = filled();
            let before = state.revision();
            let planned = planned(&state, commands.iter());
            for command in &commands {
                apply(&mut state, &mut noted, command);
            }
            for at in noted.read.into_inner() {
                prop_assert!(at.main > before || planned.contains(&at), "{at:?}");
            }
        }
    }
}
