//! Operations on a register: the value that each requires, and the value that it leaves.

use std::collections::{HashMap, HashSet};

use crate::history::{Keys, Op, Outcome, Record, Reply, Request};

/// The number of a value.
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
pub(super) struct Step {
    /// The index in the history.
    pub(super) record: usize,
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

impl Step {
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
    Unsupported(Vec<&'a Keys>, Vec<&'a str>),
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
            } => KeyUsage::Unsupported(Vec::new(), vec![key]),
            Request::Delete { keys } => KeyUsage::Unsupported(vec![keys], Vec::new()),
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
                KeyUsage::Unsupported(ranges, keys)
            }
            _ => KeyUsage::Irrelevant,
        }
    }
}

/// All relevant operations on one key: first the certain ones, then the others, each by start time.
pub(super) struct Register<'a> {
    pub(super) steps: Vec<Step>,
    values: Vec<&'a str>,
}

impl<'a> Register<'a> {
    pub(super) fn from_records(history: &'a [Record], records: &[usize]) -> Register<'a> {
        let mut interner = ValueInterner::default();
        let mut steps: Vec<Step> = records
            .iter()
            .filter_map(|&record| step_from_record(record, &history[record], &mut interner))
            .collect();

        resolve_unknown_writes(&mut steps, &mut interner);
        steps.sort_by_key(|step| (!step.is_certain, step.start_ns));
        Register {
            steps,
            values: interner.values,
        }
    }

    /// The text of a value; `None` for [`ABSENT`].
    pub(super) fn value(&self, value: ValueId) -> Option<&'a str> {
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
fn step_from_record<'a>(
    index: usize,
    record: &'a Record,
    interner: &mut ValueInterner<'a>,
) -> Option<Step> {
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

    Some(Step {
        record: index,
        start_ns: record.start_ns,
        end_ns: if reply.is_some() {
            record.end_ns
        } else {
            u64::MAX
        },
        is_certain: reply.is_some(),
        precondition,
        new_value,
        // A read at a revision comes after the write that created the revision.
        order_hint: match record.answer() {
            Some(answer) if new_value.is_none() => answer.revision * 2 + 1,
            Some(answer) => answer.revision * 2,
            None => u64::MAX,
        },
    })
}

/// Resolves writes with unknown outcomes. If a client saw the value, the write took effect before
/// that client got its response. If no client saw it, the write can be ignored, unless an operation
/// depends on the value being different from another one.
fn resolve_unknown_writes(steps: &mut Vec<Step>, interner: &mut ValueInterner<'_>) {
    confirm_observed_writes(steps, interner.values.len());

    let has_inequality = steps
        .iter()
        .any(|step| matches!(step.precondition, Precondition::IsNot(_)));
    // Uncertain deletions are always kept, because a read of a missing key does not show which
    // deletion took effect.
    steps.retain(|step| step.is_certain || has_inequality || step.new_value == Some(ABSENT));

    merge_unseen_values(steps, interner);
}

/// Marks each write as certain if a certain step saw its value. The write then ends no later than
/// that step, and is likely to come just before it.
fn confirm_observed_writes(steps: &mut [Step], value_count: usize) {
    let mut writers = vec![Vec::new(); value_count + 1];
    for (index, step) in steps.iter().enumerate() {
        if let Some(value) = step.new_value.filter(|value| *value != ABSENT) {
            writers[value as usize].push(index);
        }
    }

    let mut observers: Vec<usize> = (0..steps.len())
        .filter(|&index| steps[index].is_certain)
        .collect();
    while let Some(observer) = observers.pop() {
        let Precondition::Is(value) = steps[observer].precondition else {
            continue;
        };
        let end_ns = steps[observer].end_ns;
        let hint = steps[observer].order_hint.saturating_sub(1);

        // A value identifies its write only if no other step writes it.
        if let [writer] = writers[value as usize][..] {
            let writer_step = &mut steps[writer];
            let ends_later = writer_step.end_ns > end_ns;
            // A compare-and-set that becomes certain has in turn seen the value that it replaced.
            if !writer_step.is_certain || (ends_later && writer_step.order_hint == u64::MAX) {
                observers.push(writer);
            }
            writer_step.is_certain = true;
            writer_step.end_ns = writer_step.end_ns.min(end_ns);
            writer_step.order_hint = writer_step.order_hint.min(hint);
        }
    }
}

/// Values that no operation depends on are interchangeable. Giving them the same number makes many
/// steps equivalent, and only one of those has to be tried.
fn merge_unseen_values(steps: &mut [Step], interner: &mut ValueInterner<'_>) {
    let referenced_values: HashSet<ValueId> = steps
        .iter()
        .filter_map(|step| match step.precondition {
            Precondition::Is(value) | Precondition::IsNot(value) => Some(value),
            Precondition::Any => None,
        })
        .collect();

    let unseen_value = interner.intern("some value that nobody saw");
    for step in steps.iter_mut().filter(|step| !step.is_certain) {
        step.new_value = step.new_value.map(|value| {
            if value == ABSENT || referenced_values.contains(&value) {
                value
            } else {
                unseen_value
            }
        });
    }
}
