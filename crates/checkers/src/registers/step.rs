//! Models a key as a register that holds one value. Each operation has a precondition on that
//! value, and may replace it.

use std::collections::{HashMap, HashSet};

use crate::history::{Keys, Op, Outcome, Record, Reply, Request};

/// A number that identifies a distinct value of a register.
pub(super) type ValueId = u32;

/// The number that stands for a missing key.
pub(super) const ABSENT: ValueId = 0;

/// The condition on the value before an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Precondition {
    Any,
    Is(ValueId),
    IsNot(ValueId),
}

/// An operation on a register, which takes effect at one moment between start and end.
#[derive(Debug, Clone)]
pub(super) struct Operation {
    pub(super) history_index: usize,
    pub(super) start_ns: u64,
    pub(super) end_ns: u64,
    /// Whether the operation certainly took effect. If not, it could have done so at any time after
    /// its start, or never.
    pub(super) is_certain: bool,
    pub(super) precondition: Precondition,
    /// `None` if the operation leaves the value unchanged.
    pub(super) new_value: Option<ValueId>,
    /// The likely position among all operations. It only affects the order in which possibilities
    /// are tried.
    pub(super) order_hint: u64,
}

impl Operation {
    pub(super) fn accepts(&self, value: ValueId) -> bool {
        match self.precondition {
            Precondition::Any => true,
            Precondition::Is(expected) => value == expected,
            Precondition::IsNot(excluded) => value != excluded,
        }
    }
}

/// The keys that a request uses.
pub(super) enum KeyUsage<'a> {
    /// None, or only in ways that do not matter for registers.
    Irrelevant,
    /// One key, used as a register.
    Register(&'a str),
    /// Key ranges and keys that are used with operations that a register does not support.
    Unsupported {
        ranges: Vec<&'a Keys>,
        keys: Vec<&'a str>,
    },
}

impl<'a> KeyUsage<'a> {
    pub(super) fn from_request(request: &'a Request) -> KeyUsage<'a> {
        match request {
            Request::Read {
                keys: Keys::Key(key),
                serializable: false,
                revision: None,
            }
            | Request::Put {
                key, lease: None, ..
            }
            | Request::Delete {
                keys: Keys::Key(key),
            }
            | Request::CompareAndSet { key, .. } => KeyUsage::Register(key),
            // The key can be deleted when its lease expires.
            Request::Put {
                key,
                lease: Some(_),
                ..
            } => KeyUsage::Unsupported {
                ranges: Vec::new(),
                keys: vec![key],
            },
            Request::Delete { keys } => KeyUsage::Unsupported {
                ranges: vec![keys],
                keys: Vec::new(),
            },
            Request::Txn(txn) => {
                let mut ranges = Vec::new();
                let mut keys = Vec::new();
                for op in txn.then.iter().chain(&txn.otherwise) {
                    match op {
                        Op::Read(_) => {}
                        Op::Put { key, .. } => keys.push(key.as_str()),
                        Op::Delete(range) => ranges.push(range),
                    }
                }
                KeyUsage::Unsupported { ranges, keys }
            }
            _ => KeyUsage::Irrelevant,
        }
    }
}

/// All relevant operations on one key: first the certain ones, then the others, each by start time.
pub(super) struct Register<'a> {
    pub(super) operations: Vec<Operation>,
    values: Vec<&'a str>,
}

impl<'a> Register<'a> {
    pub(super) fn from_records(history: &'a [Record], history_indexes: &[usize]) -> Register<'a> {
        let mut interner = ValueInterner::default();
        let mut operations: Vec<Operation> = history_indexes
            .iter()
            .filter_map(|&index| operation_from_record(index, &history[index], &mut interner))
            .collect();

        resolve_unknown_writes(&mut operations, &mut interner);
        operations.sort_by_key(|operation| (!operation.is_certain, operation.start_ns));
        Register {
            operations,
            values: interner.values,
        }
    }

    /// The text of a value; `None` for [`ABSENT`].
    pub(super) fn value_text(&self, value: ValueId) -> Option<&'a str> {
        value
            .checked_sub(1)
            .map(|index| self.values[index as usize])
    }
}

/// Gives each distinct value a number, starting at 1.
#[derive(Default)]
struct ValueInterner<'a> {
    ids: HashMap<&'a str, ValueId>,
    values: Vec<&'a str>,
}

impl<'a> ValueInterner<'a> {
    fn intern(&mut self, value: &'a str) -> ValueId {
        *self.ids.entry(value).or_insert_with(|| {
            self.values.push(value);
            self.values.len() as ValueId
        })
    }
}

/// `None` for operations without information: those that were not executed, reads without a
/// response, and responses of the wrong type.
fn operation_from_record<'a>(
    index: usize,
    record: &'a Record,
    interner: &mut ValueInterner<'a>,
) -> Option<Operation> {
    let reply = match &record.outcome {
        Outcome::Ok(answer) => Some(&answer.reply),
        Outcome::Unknown(_) => None,
        Outcome::Failed(_) => return None,
    };

    let (precondition, new_value) = match (&record.request, reply) {
        (Request::Read { .. }, Some(Reply::Read(kvs))) => {
            let seen = kvs.first().map_or(ABSENT, |kv| interner.intern(&kv.value));
            (Precondition::Is(seen), None)
        }
        (Request::Put { value, .. }, Some(Reply::Put) | None) => {
            (Precondition::Any, Some(interner.intern(value)))
        }
        (Request::Delete { .. }, Some(Reply::Delete { deleted: 0 })) => {
            (Precondition::Is(ABSENT), None)
        }
        (Request::Delete { .. }, Some(Reply::Delete { .. })) => {
            (Precondition::IsNot(ABSENT), Some(ABSENT))
        }
        (Request::Delete { .. }, None) => (Precondition::Any, Some(ABSENT)),
        (
            Request::CompareAndSet {
                expected, value, ..
            },
            reply,
        ) => {
            let expected = expected
                .as_ref()
                .map_or(ABSENT, |expected| interner.intern(expected));
            match reply {
                Some(Reply::CompareAndSet { succeeded: false }) => {
                    (Precondition::IsNot(expected), None)
                }
                Some(Reply::CompareAndSet { succeeded: true }) | None => {
                    (Precondition::Is(expected), Some(interner.intern(value)))
                }
                Some(_) => return None,
            }
        }
        _ => return None,
    };

    Some(Operation {
        history_index: index,
        start_ns: record.start_ns,
        end_ns: if reply.is_some() {
            record.end_ns
        } else {
            u64::MAX
        },
        is_certain: reply.is_some(),
        precondition,
        new_value,
        // Revisions are doubled, so that a read sorts between the write that created its revision
        // and the next write. Operations without a response sort last.
        order_hint: match record.answer() {
            Some(answer) if new_value.is_none() => answer.revision * 2 + 1,
            Some(answer) => answer.revision * 2,
            None => u64::MAX,
        },
    })
}

/// Resolves writes with unknown outcomes. If a client saw the value, the write took effect before
/// that client got its response. If no client saw it, the write can be ignored, unless an operation
/// has an `IsNot` precondition, which that write might be needed to satisfy.
fn resolve_unknown_writes(operations: &mut Vec<Operation>, interner: &mut ValueInterner<'_>) {
    confirm_observed_writes(operations, interner.values.len());

    let has_inequality = operations
        .iter()
        .any(|operation| matches!(operation.precondition, Precondition::IsNot(_)));
    // Uncertain deletions are always kept, because a read of a missing key does not show which
    // deletion took effect.
    operations.retain(|operation| {
        operation.is_certain || has_inequality || operation.new_value == Some(ABSENT)
    });

    merge_unseen_values(operations, interner);
}

/// Marks each write as certain if a certain operation saw its value. The write then ends no later
/// than that operation, and is likely to come just before it.
fn confirm_observed_writes(operations: &mut [Operation], value_count: usize) {
    // Value IDs start at 1, because 0 is `ABSENT`.
    let mut writers_by_value = vec![Vec::new(); value_count + 1];
    for (index, operation) in operations.iter().enumerate() {
        if let Some(value) = operation.new_value.filter(|value| *value != ABSENT) {
            writers_by_value[value as usize].push(index);
        }
    }

    let mut observers: Vec<usize> = (0..operations.len())
        .filter(|&index| operations[index].is_certain)
        .collect();
    while let Some(observer) = observers.pop() {
        let Precondition::Is(value) = operations[observer].precondition else {
            continue;
        };
        let end_ns = operations[observer].end_ns;
        let hint = operations[observer].order_hint.saturating_sub(1);

        // A value identifies its write only if no other operation writes it.
        if let [writer] = writers_by_value[value as usize][..] {
            let write = &mut operations[writer];
            // A compare-and-set that becomes certain has in turn seen the value that it replaced.
            if !write.is_certain {
                observers.push(writer);
            }
            write.is_certain = true;
            write.end_ns = write.end_ns.min(end_ns);
            write.order_hint = write.order_hint.min(hint);
        }
    }
}

/// Values that no operation depends on are interchangeable. Giving them the same number makes many
/// operations equivalent, and only one of those has to be tried.
fn merge_unseen_values(operations: &mut [Operation], interner: &mut ValueInterner<'_>) {
    let referenced_values: HashSet<ValueId> = operations
        .iter()
        .filter_map(|operation| match operation.precondition {
            Precondition::Is(value) | Precondition::IsNot(value) => Some(value),
            Precondition::Any => None,
        })
        .collect();

    let unseen_value = interner.intern("some value that nobody saw");
    for operation in operations
        .iter_mut()
        .filter(|operation| !operation.is_certain)
    {
        operation.new_value = operation.new_value.map(|value| {
            if value == ABSENT || referenced_values.contains(&value) {
                value
            } else {
                unseen_value
            }
        });
    }
}
