//! Reads the values that commands need, before the state is locked to apply them.
//!
//! Only the applier changes the state, so a command reads values that either exist now or were written by an
//! earlier command of the same call. Values that are not prefetched, such as those
//! beyond [`VALUES_MAX`], are read with the state locked. This is correct, but delays other requests.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{Command, CompareTarget, DeleteRange, KeyValue, Op, Put, Range, Revision, State, Txn};

use crate::{error::StoreFault, live::Live};

/// Maximum number of values prefetched per call.
const VALUES_MAX: usize = 4096;

/// The values that `commands` will need, if they are in the engine now.
pub(crate) fn prefetch<'a>(
    live: &Live,
    commands: impl Iterator<Item = &'a Command>,
) -> Result<BTreeMap<Revision, KeyValue>, StoreFault> {
    let mut wanted = Vec::new();
    for command in commands {
        reads_of(command, &mut wanted);
    }
    if wanted.is_empty() {
        return Ok(BTreeMap::new());
    }
    let revisions = planned(&live.core.read().state, &wanted);
    fetch(live, revisions)
}

/// The revisions to prefetch for a transaction, and the memory for everything that it may read.
pub(crate) fn plan_txn(state: &State, txn: &Txn) -> (Vec<Revision>, usize) {
    let mut wanted = Vec::new();
    reads_of_txn(txn, &mut wanted);
    let (mut revisions, mut bytes) = (Vec::new(), 0_usize);
    // Errors are ignored here, because the transaction will return them.
    for plan in wanted.iter().filter_map(|range| state.plan(range).ok()) {
        revisions.extend(plan.revisions().iter().take(VALUES_MAX - revisions.len()));
        bytes = bytes.saturating_add(plan.memory_bytes());
    }
    (revisions, bytes)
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

fn planned(state: &State, wanted: &[Range]) -> Vec<Revision> {
    let mut revisions = Vec::new();
    for range in wanted {
        // Errors are ignored here, because the command will return them.
        if let Ok(plan) = state.plan(range) {
            revisions.extend(plan.revisions().iter().take(VALUES_MAX - revisions.len()));
        }
        if revisions.len() == VALUES_MAX {
            break;
        }
    }
    revisions
}

/// Whether a command may take long to apply, because it needs values or deletes an unknown number of keys.
pub(crate) fn may_take_long(command: &Command) -> bool {
    match command.bare() {
        Command::DeleteRange(delete) if !delete.range_end.is_empty() => return true,
        Command::Txn(txn) if deletes_range(txn) => return true,
        // These delete all keys of their leases.
        Command::LeaseRevoke(_) | Command::LeaseExpire(_) => return true,
        _ => {}
    }
    let mut wanted = Vec::new();
    reads_of(command, &mut wanted);
    !wanted.is_empty()
}

fn deletes_range(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::DeleteRange(delete) => !delete.range_end.is_empty(),
        Op::Txn(txn) => deletes_range(txn),
        Op::Put(_) | Op::Range(_) => false,
    })
}

fn reads_of(command: &Command, wanted: &mut Vec<Range>) {
    match command.bare() {
        Command::Put(put) => reads_of_put(put, wanted),
        Command::DeleteRange(delete) => reads_of_delete(delete, wanted),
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

/// The reads of a transaction's comparisons and of both its branches.
fn reads_of_txn(txn: &Txn, wanted: &mut Vec<Range>) {
    for compare in &txn.compare {
        if matches!(compare.target, CompareTarget::Value(_) | CompareTarget::Lease(_)) {
            wanted.push(whole(&compare.key, &compare.range_end));
        }
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(put) => reads_of_put(put, wanted),
            Op::DeleteRange(delete) => reads_of_delete(delete, wanted),
            Op::Range(range) => wanted.push(range.clone()),
            Op::Txn(txn) => reads_of_txn(txn, wanted),
        }
    }
}
