//! Checks linearizability key by key, treating each key as a register that holds one value.
//!
//! This checker uses only values, so it also detects errors that wrong but consistent revisions
//! would hide. It covers keys that are only read, written or compared individually; `revisions`
//! checks operations on several keys.

mod search;
mod step;

use std::collections::{HashMap, HashSet};

use crate::history::{Keys, Record};
use crate::{Check, Verdict};
use search::SearchResult;
use step::{KeyUsage, Register};

/// The search for a valid order gives up after this many attempts per operation on the key.
const ATTEMPTS_PER_OPERATION_MAX: u64 = 200;
/// The search makes at least this many attempts before giving up, even for a short history.
const ATTEMPT_LIMIT_MIN: u64 = 1_000_000;

/// The maximum number of operations that an explanation lists as unable to come next.
const SHOWN_CANDIDATES_MAX: usize = 10;

/// The result for the report: how many keys were checked, and the worst verdict. `None` if no key
/// is used as a register.
pub(crate) fn check(history: &[Record]) -> Option<Check> {
    let registers = collect_registers(history);
    if registers.is_empty() {
        return None;
    }

    let verdicts = registers
        .iter()
        .map(|(key, register)| check_key(history, key, register));
    Some(Check {
        checker: "registers are linearizable".into(),
        checked: registers.len() as u64,
        of: "keys".into(),
        verdict: Verdict::worst(verdicts),
    })
}

/// The operations on every key that is only used individually, in key order.
fn collect_registers(history: &[Record]) -> Vec<(&str, Register<'_>)> {
    let mut records_by_key: HashMap<&str, Vec<usize>> = HashMap::new();
    let mut excluded_keys: HashSet<&str> = HashSet::new();
    let mut excluded_ranges: HashSet<&Keys> = HashSet::new();
    for (index, record) in history.iter().enumerate() {
        match KeyUsage::from_request(&record.request) {
            KeyUsage::Irrelevant => {}
            KeyUsage::Register(key) => records_by_key.entry(key).or_default().push(index),
            KeyUsage::Unsupported { ranges, keys } => {
                excluded_ranges.extend(ranges);
                excluded_keys.extend(keys);
            }
        }
    }

    let mut registers: Vec<_> = records_by_key
        .into_iter()
        .filter(|(key, _)| {
            !excluded_keys.contains(*key) && !excluded_ranges.iter().any(|range| range.contain(key))
        })
        .map(|(key, records)| (key, Register::from_records(history, &records)))
        .collect();
    registers.sort_unstable_by_key(|(key, _)| *key);
    registers
}

fn check_key(history: &[Record], key: &str, register: &Register) -> Verdict {
    let attempts_max =
        ATTEMPT_LIMIT_MIN.max(register.operations.len() as u64 * ATTEMPTS_PER_OPERATION_MAX);
    match search::find_linearization(&register.operations, attempts_max) {
        SearchResult::Linearizable => Verdict::Ok,
        SearchResult::NotLinearizable(dead_end) => Verdict::Violation {
            explanation: explain(history, key, register, &dead_end),
        },
        SearchResult::LimitReached(dead_end) => Verdict::Undecided {
            why: format!(
                "no valid order of the operations was found after {attempts_max} attempts\n{}",
                explain(history, key, register, &dead_end)
            ),
        },
    }
}

/// Describes the longest valid order that the search found, and why it cannot be extended.
fn explain(
    history: &[Record],
    key: &str,
    register: &Register,
    dead_end: &search::DeadEnd,
) -> String {
    let value = register
        .value_text(dead_end.value)
        .map_or("absent".to_owned(), |value| format!("{value:?}"));
    let mut text = format!(
        "no order explains the responses: the longest valid one ends with {key} = {value} after {} of {} operations",
        dead_end.linearized_count,
        register.operations.len()
    );

    if let Some(last) = dead_end.last_write {
        text += &format!(
            "\nlast write: {}",
            history[register.operations[last].history_index]
        );
    }
    for &operation in dead_end.candidates.iter().take(SHOWN_CANDIDATES_MAX) {
        text += &format!(
            "\ncannot be next: {}",
            history[register.operations[operation].history_index]
        );
    }
    text
}
