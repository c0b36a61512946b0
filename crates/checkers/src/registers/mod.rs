//! Linearizability of registers, key by key.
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

/// The number of search positions that are tried before giving up, per operation on the key.
const POSITIONS_PER_STEP_MAX: u64 = 200;
/// The search tries at least this many positions before giving up, even for a short history.
const POSITIONS_MIN: u64 = 1_000_000;

/// The maximum number of operations that an explanation lists as unable to come next.
const SHOWN_MAX: usize = 10;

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
            KeyUsage::Unsupported(key_ranges, keys) => {
                excluded_ranges.extend(key_ranges);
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
    let positions_max = POSITIONS_MIN.max(register.steps.len() as u64 * POSITIONS_PER_STEP_MAX);
    match search::find_linearization(&register.steps, positions_max) {
        SearchResult::Linearizable => Verdict::Ok,
        SearchResult::NotLinearizable(dead_end) => Verdict::Violation {
            explanation: explain(history, key, register, &dead_end),
        },
        SearchResult::LimitReached(dead_end) => Verdict::Undecided {
            why: format!(
                "no valid order of the operations was found after {positions_max} attempts\n{}",
                explain(history, key, register, &dead_end)
            ),
        },
    }
}

fn explain(
    history: &[Record],
    key: &str,
    register: &Register,
    dead_end: &search::DeadEnd,
) -> String {
    let value = register
        .value(dead_end.value)
        .map_or("absent".to_owned(), |value| format!("{value:?}"));
    let mut text = format!(
        "no order explains the responses: the longest valid one ends with {key} = {value} after {} of {} operations",
        dead_end.placed_count,
        register.steps.len()
    );

    if let Some(last) = dead_end.last_write {
        text += &format!("\nlast write: {}", history[register.steps[last].record]);
    }
    for &step in dead_end.candidates.iter().take(SHOWN_MAX) {
        text += &format!("\ncannot be next: {}", history[register.steps[step].record]);
    }
    text
}
