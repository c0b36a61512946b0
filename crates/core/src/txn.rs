//! Evaluates a transaction before it writes: which branches run, and whether all of their
//! operations are allowed.
//!
//! All comparisons, including those of nested transactions, see the state before the outermost
//! transaction, so all branches are chosen first. Then puts are checked, then reads, as in etcd.
//!
//! `State` has the key index, with the revisions and versions of keys. Their values and leases are
//! read from storage, through `Values`.

use std::cmp::Ordering;

use crate::history::HistoryEntry;
use crate::{
    Compare, CompareResult, CompareTarget, DeleteRange, Error, KeyRange, KeyValue, Op, Put, Range,
    Response, Revision, State, Txn, Values,
};

/// The branch that a transaction takes, including its nested transactions.
pub(crate) struct TxnBranch<'a> {
    pub(crate) succeeded: bool,
    pub(crate) steps: Vec<TxnStep<'a>>,
}

/// One operation of the branch.
pub(crate) enum TxnStep<'a> {
    Range(&'a Range),
    Put(&'a Put),
    DeleteRange(&'a DeleteRange),
    Txn(TxnBranch<'a>),
}

impl<'a> TxnBranch<'a> {
    /// Chooses the branches by evaluating all comparisons against the current state.
    pub(crate) fn choose<V: Values>(
        state: &State,
        values: &V,
        txn: &'a Txn,
    ) -> Result<TxnBranch<'a>, V::Error> {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = evaluate_compare(state, values, compare)?;
            if !succeeded {
                break;
            }
        }

        let ops = if succeeded {
            &txn.success
        } else {
            &txn.failure
        };
        let mut steps = Vec::with_capacity(ops.len());
        for op in ops {
            steps.push(match op {
                Op::Range(range) => TxnStep::Range(range),
                Op::Put(put) => TxnStep::Put(put),
                Op::DeleteRange(delete) => TxnStep::DeleteRange(delete),
                Op::Txn(inner) => TxnStep::Txn(TxnBranch::choose(state, values, inner)?),
            });
        }
        Ok(TxnBranch { succeeded, steps })
    }

    /// Rejects puts that keep the value or lease of a missing key, and puts with a missing lease.
    pub(crate) fn check_puts(
        &self,
        state: &State,
        check_lease: &impl Fn(&Put) -> Result<(), Error>,
    ) -> Result<(), Error> {
        for step in &self.steps {
            match step {
                TxnStep::Put(put) => {
                    if (put.ignore_value || put.ignore_lease) && !state.contains_key(&put.key) {
                        return Err(Error::KeyNotFound);
                    }
                    check_lease(put)?;
                }
                TxnStep::Txn(inner) => inner.check_puts(state, check_lease)?,
                TxnStep::Range(_) | TxnStep::DeleteRange(_) => {}
            }
        }
        Ok(())
    }

    /// Rejects reads at revisions that do not exist yet or were compacted. Unlike outside a
    /// transaction, negative revisions count as compacted, as in etcd. The exception is -1 in a
    /// store that was never compacted, see [`State::NEVER_COMPACTED`].
    pub(crate) fn check_ranges(&self, state: &State) -> Result<(), Error> {
        for step in &self.steps {
            match step {
                // 0 stands for the current revision.
                TxnStep::Range(range) if range.revision == 0 => {}
                TxnStep::Range(range) if range.revision > state.revision => {
                    return Err(Error::FutureRevision);
                }
                TxnStep::Range(range) if range.revision < state.compacted => {
                    return Err(Error::Compacted);
                }
                TxnStep::Txn(inner) => inner.check_ranges(state)?,
                TxnStep::Range(_) | TxnStep::Put(_) | TxnStep::DeleteRange(_) => {}
            }
        }
        Ok(())
    }
}

/// Executes a read-only transaction whose ranges were checked.
pub(crate) fn execute_read_only<V: Values>(
    state: &State,
    values: &V,
    branch: &TxnBranch<'_>,
) -> Result<Response, V::Error> {
    let mut responses = Vec::with_capacity(branch.steps.len());
    for step in &branch.steps {
        responses.push(match step {
            TxnStep::Range(range) => {
                let plan = state
                    .plan(range)
                    .expect("the revision was checked against the same state");
                (
                    plan.header_revision,
                    Response::Range(state.execute_plan(plan, values)?),
                )
            }
            // As in etcd, the header of a nested transaction has no revision.
            TxnStep::Txn(inner) => (0, execute_read_only(state, values, inner)?),
            TxnStep::Put(_) | TxnStep::DeleteRange(_) => {
                unreachable!("the transaction is read-only")
            }
        });
    }

    Ok(Response::Txn {
        succeeded: branch.succeeded,
        responses,
    })
}

impl State {
    /// Whether a comparison holds now; `None` if the index cannot tell, because it needs a value.
    pub fn holds_by_index(&self, compare: &Compare) -> Option<bool> {
        evaluate_compare(self, &NoValues, compare).ok()
    }
}

/// Fails every read, which reveals the comparisons that need a value.
struct NoValues;

impl Values for NoValues {
    type Error = ();

    fn get(&self, _: Revision) -> Result<KeyValue, ()> {
        Err(())
    }
}

/// Whether the comparison holds for every key of its range. An empty range is treated like a
/// missing key.
fn evaluate_compare<V: Values>(
    state: &State,
    values: &V,
    compare: &Compare,
) -> Result<bool, V::Error> {
    let mut has_keys = false;
    let mut result = Ok(true);
    state.index.visit(
        KeyRange::new(&compare.key, &compare.range_end),
        state.revision,
        |_key, entry, _is_latest| {
            has_keys = true;
            result = compare_existing_key(values, compare, entry);
            // Stop at the first key that fails the comparison or cannot be read.
            matches!(result, Ok(true))
        },
    );

    if has_keys {
        result
    } else {
        Ok(compare_missing_key(compare))
    }
}

fn compare_existing_key<V: Values>(
    values: &V,
    compare: &Compare,
    entry: &HistoryEntry,
) -> Result<bool, V::Error> {
    let ordering = match &compare.target {
        CompareTarget::Version(version) => entry.version.cmp(version),
        CompareTarget::Create(revision) => entry.create_revision.cmp(revision),
        CompareTarget::Mod(revision) => entry.main_revision().cmp(revision),
        CompareTarget::Value(value) => values.get(entry.revision())?.value.cmp(value),
        CompareTarget::Lease(lease) => values.get(entry.revision())?.lease.cmp(lease),
    };
    Ok(ordering_matches(ordering, compare.result))
}

/// The numeric attributes of a missing key are 0. It has no value, not even an empty one, so
/// comparing the value fails.
fn compare_missing_key(compare: &Compare) -> bool {
    match compare.target {
        CompareTarget::Version(attribute)
        | CompareTarget::Create(attribute)
        | CompareTarget::Mod(attribute)
        | CompareTarget::Lease(attribute) => ordering_matches(0.cmp(&attribute), compare.result),
        CompareTarget::Value(_) => false,
    }
}

fn ordering_matches(ordering: Ordering, result: CompareResult) -> bool {
    match result {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
        CompareResult::NotEqual => ordering.is_ne(),
    }
}
