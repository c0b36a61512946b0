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
use step::{Register, Touched};

/// Search positions that are tried before giving up: per operation on the key, and the minimum for
/// short histories.
const POSITIONS_PER_STEP_MAX: u64 = 200;
const POSITIONS_MIN: u64 = 1_000_000;

/// Operations without a valid position that are shown in an explanation, at most.
const SHOWN_MAX: usize = 10;

pub(crate) fn check(history: &[Record]) -> Option<Check> {
    let registers = registers(history);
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
fn registers(history: &[Record]) -> Vec<(&str, Register<'_>)> {
    let mut alone: HashMap<&str, Vec<usize>> = HashMap::new();
    let mut others: HashSet<&str> = HashSet::new();
    let mut ranges: HashSet<&Keys> = HashSet::new();
    for (index, record) in history.iter().enumerate() {
        match Touched::by(&record.request) {
            Touched::Nothing => {}
            Touched::Register(key) => alone.entry(key).or_default().push(index),
            Touched::Otherwise(more, keys) => {
                ranges.extend(more);
                others.extend(keys);
            }
        }
    }
    let is_alone =
        |key: &str| !others.contains(key) && !ranges.iter().any(|range| range.contain(key));
    let mut registers: Vec<_> = alone
        .into_iter()
        .filter(|(key, _)| is_alone(key))
        .map(|(key, records)| (key, Register::of(history, &records)))
        .collect();
    registers.sort_unstable_by_key(|(key, _)| *key);
    registers
}

fn check_key(history: &[Record], key: &str, register: &Register) -> Verdict {
    let positions_max = POSITIONS_MIN.max(register.steps.len() as u64 * POSITIONS_PER_STEP_MAX);
    match search::search(&register.steps, positions_max) {
        SearchResult::Order => Verdict::Ok,
        SearchResult::None(stuck) => Verdict::Violation {
            explanation: explain(history, key, register, &stuck),
        },
        SearchResult::TooMany(stuck) => Verdict::Undecided {
            why: format!(
                "no valid order of the operations was found after {positions_max} attempts\n{}",
                explain(history, key, register, &stuck)
            ),
        },
    }
}

fn explain(history: &[Record], key: &str, register: &Register, stuck: &search::Stuck) -> String {
    let value = register
        .value(stuck.value)
        .map_or("absent".to_owned(), |value| format!("{value:?}"));
    let mut text = format!(
        "no order explains the responses: the longest valid one ends with {key} = {value} after {} of {} operations",
        stuck.placed,
        register.steps.len()
    );
    if let Some(last) = stuck.last {
        text += &format!("\nlast write: {}", history[register.steps[last].record]);
    }
    for &step in stuck.next.iter().take(SHOWN_MAX) {
        text += &format!("\ncannot be next: {}", history[register.steps[step].record]);
    }
    text
}
