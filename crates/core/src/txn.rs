//! Evaluates a transaction before it writes: which branches run, and whether all of their
//! operations are allowed.
//!
//! All comparisons, including those of nested transactions, see the state before the outermost
//! transaction, so all branches are chosen first. Then puts are checked, then reads, as in etcd.

use std::cmp::Ordering;

use crate::history::Point;
use crate::{
    Compare, CompareResult, CompareTarget, DeleteRange, Error, KeyRange, KeyValue, Op, Put, Range,
    Response, Revision, State, Txn, Values,
};

/// The branch that a transaction takes, including its nested transactions.
pub(crate) struct Branch<'a> {
    pub(crate) succeeded: bool,
    pub(crate) steps: Vec<TxnStep<'a>>,
}

/// One operation of the branch.
pub(crate) enum TxnStep<'a> {
    Range(&'a Range),
    Put(&'a Put),
    DeleteRange(&'a DeleteRange),
    Txn(Branch<'a>),
}

impl<'a> Branch<'a> {
    /// Chooses the branches by evaluating all comparisons against the current state.
    pub(crate) fn decide<V: Values>(
        state: &State,
        values: &V,
        txn: &'a Txn,
    ) -> Result<Branch<'a>, V::Error> {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = holds(state, values, compare)?;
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
                Op::Txn(inner) => TxnStep::Txn(Branch::decide(state, values, inner)?),
            });
        }
        Ok(Branch { succeeded, steps })
    }

    /// Rejects puts that keep the value or lease of a missing key, and puts with a missing lease.
    pub(crate) fn check_puts(&self, state: &State) -> Result<(), Error> {
        for step in &self.steps {
            match step {
                TxnStep::Put(put) => {
                    if (put.ignore_value || put.ignore_lease) && !state.exists(&put.key) {
                        return Err(Error::KeyNotFound);
                    }
                    state.check_lease(put)?;
                }
                TxnStep::Txn(inner) => inner.check_puts(state)?,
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
pub(crate) fn read<V: Values>(
    state: &State,
    values: &V,
    branch: &Branch<'_>,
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
                    Response::Range(state.finish(plan, values)?),
                )
            }
            TxnStep::Txn(inner) => (0, read(state, values, inner)?),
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
        holds(self, &NoValues, compare).ok()
    }
}

struct NoValues;

impl Values for NoValues {
    type Error = ();

    fn get(&self, _: Revision) -> Result<KeyValue, ()> {
        Err(())
    }
}

/// Whether the comparison holds for every key of its range. An empty range is treated like a
/// missing key.
fn holds<V: Values>(state: &State, values: &V, compare: &Compare) -> Result<bool, V::Error> {
    let mut any = false;
    let mut answer = Ok(true);
    state.index.visit(
        KeyRange::new(&compare.key, &compare.range_end),
        state.revision,
        |_, point, _| {
            any = true;
            answer = key_holds(values, compare, point);
            matches!(answer, Ok(true))
        },
    );
    if any {
        answer
    } else {
        Ok(missing_holds(compare))
    }
}

fn key_holds<V: Values>(values: &V, compare: &Compare, point: &Point) -> Result<bool, V::Error> {
    let ordering = match &compare.target {
        CompareTarget::Version(version) => point.version.cmp(version),
        CompareTarget::Create(revision) => point.create.cmp(revision),
        CompareTarget::Mod(revision) => point.main().cmp(revision),
        CompareTarget::Value(value) => values.get(point.revision())?.value.cmp(value),
        CompareTarget::Lease(lease) => values.get(point.revision())?.lease.cmp(lease),
    };
    Ok(is(ordering, compare.result))
}

/// The numeric attributes of a missing key are 0. It has no value, not even an empty one, so
/// comparing the value fails.
fn missing_holds(compare: &Compare) -> bool {
    match compare.target {
        CompareTarget::Version(attribute)
        | CompareTarget::Create(attribute)
        | CompareTarget::Mod(attribute)
        | CompareTarget::Lease(attribute) => is(0.cmp(&attribute), compare.result),
        CompareTarget::Value(_) => false,
    }
}

fn is(ordering: Ordering, result: CompareResult) -> bool {
    match result {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
        CompareResult::NotEqual => ordering.is_ne(),
    }
}
