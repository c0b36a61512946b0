//! Searches for a valid order of operations, with the algorithm of Wing and Gong and Lowe's cache
//! of visited states.
//!
//! The search linearizes one operation at a time, that is, appends it to the order. An operation
//! can be next if it began before any remaining operation ended, and if it is compatible with the
//! register's current value. A read is linearized immediately, because that cannot rule out a valid
//! order. For writes, the search tries all possibilities, except states that it has already
//! visited. (The crate porcupine-rs implements the same search, but it starts a thread per key, and
//! with diagnostics enabled it reports a timeout as a violation.)

use std::collections::HashSet;

use super::step::{ABSENT, Operation, ValueId};

/// The result of the search.
pub(super) enum SearchResult {
    /// There is a valid order.
    Linearizable,
    /// There is no valid order. Contains the longest one that was found.
    NotLinearizable(DeadEnd),
    /// The search was stopped after too many attempts. Contains the longest order that was found.
    LimitReached(DeadEnd),
}

/// The end of an incomplete order.
#[derive(Default)]
pub(super) struct DeadEnd {
    /// Number of operations in the order.
    pub(super) linearized_count: usize,
    /// The value at the end.
    pub(super) value: ValueId,
    /// The order's last write, as an index into the operations.
    pub(super) last_write: Option<usize>,
    /// The candidates for the next operation, none of which is compatible.
    pub(super) candidates: Vec<usize>,
}

/// Searches for a valid order of `operations`. They must be sorted: first the certain ones, which
/// are known to have taken effect, then the others, each by start time.
pub(super) fn find_linearization(operations: &[Operation], attempts_max: u64) -> SearchResult {
    let certain_count = operations.partition_point(|operation| operation.is_certain);
    let mut search = Search {
        operations,
        certain_count,
        is_linearized: vec![false; operations.len()],
        window_start: 0,
        window_end: 0,
        certain_remaining: certain_count,
        value: ABSENT,
        path: Vec::new(),
        visited: HashSet::new(),
        deepest_dead_end: DeadEnd::default(),
    };

    for _ in 0..attempts_max {
        if search.certain_remaining == 0 {
            return SearchResult::Linearizable;
        }
        if !search.advance() && !search.backtrack() {
            return SearchResult::NotLinearizable(search.deepest_dead_end);
        }
    }
    SearchResult::LimitReached(search.deepest_dead_end)
}

/// A state of the search: which operations are linearized, and the register's value. The linearized
/// ones are all certain operations before `window_start`, and all operations whose bit is set.
#[derive(PartialEq, Eq, Hash)]
struct SearchState {
    window_start: usize,
    certain_bits: Box<[u64]>,
    uncertain_bits: Box<[u64]>,
    value: ValueId,
}

/// The index of a linearized operation, the state to restore on backtracking, and the untried
/// alternatives.
struct Choice {
    operation: usize,
    value_before: ValueId,
    window_start_before: usize,
    alternatives: Vec<usize>,
}

struct Search<'a> {
    operations: &'a [Operation],
    /// The number of certain operations.
    certain_count: usize,
    is_linearized: Vec<bool>,
    /// Certain operations before `window_start` are all linearized, and none from `window_end` on.
    /// So a [`SearchState`] only needs bits for those in between.
    window_start: usize,
    window_end: usize,
    certain_remaining: usize,
    value: ValueId,
    path: Vec<Choice>,
    visited: HashSet<SearchState>,
    deepest_dead_end: DeadEnd,
}

impl Search<'_> {
    /// Linearizes one more operation; false if none is compatible.
    fn advance(&mut self) -> bool {
        let candidates = self.candidate_operations();
        let mut compatible: Vec<usize> = candidates
            .iter()
            .copied()
            .filter(|&operation| self.may_be_next(operation))
            .collect();
        // A compatible read changes nothing, so no alternative to it has to be tried.
        if let Some(read) = compatible
            .iter()
            .find(|&&operation| self.operations[operation].new_value.is_none())
        {
            compatible = vec![*read];
        }

        // The last one is tried first, so it should be the most likely. `order_hint` is an
        // operation's likely position in the order.
        compatible.sort_by_key(|&operation| {
            std::cmp::Reverse((self.operations[operation].order_hint, operation))
        });
        let has_advanced = self.linearize_one_of(compatible);

        if !has_advanced && self.path.len() >= self.deepest_dead_end.linearized_count {
            let last_write = self
                .path
                .iter()
                .rev()
                .find(|choice| self.operations[choice.operation].new_value.is_some());
            self.deepest_dead_end = DeadEnd {
                linearized_count: self.path.len(),
                value: self.value,
                last_write: last_write.map(|choice| choice.operation),
                candidates,
            };
        }
        has_advanced
    }

    /// Backtracks to the last operation that has an alternative, and linearizes that one; false if
    /// there is none.
    fn backtrack(&mut self) -> bool {
        while let Some(last) = self.path.pop() {
            self.is_linearized[last.operation] = false;
            if self.operations[last.operation].is_certain {
                self.certain_remaining += 1;
            }
            self.value = last.value_before;
            self.window_start = last.window_start_before;

            if self.linearize_one_of(last.alternatives) {
                return true;
            }
        }
        false
    }

    /// Whether an operation is compatible with the current value and worth trying.
    fn may_be_next(&self, index: usize) -> bool {
        let operation = &self.operations[index];
        // An uncertain write is only worth linearizing directly before an operation that needs its
        // value. Otherwise, an order that omits or postpones the write is just as good.
        let follows_needless_write = self.path.last().is_some_and(|last| {
            !self.operations[last.operation].is_certain && operation.accepts(last.value_before)
        });
        operation.accepts(self.value) && !follows_needless_write
    }

    /// All operations that could be next according to their times, whether compatible or not.
    fn candidate_operations(&self) -> Vec<usize> {
        let mut earliest_end_ns = u64::MAX;
        let mut candidates = Vec::new();
        for index in
            (self.window_start..self.certain_count).filter(|&index| !self.is_linearized[index])
        {
            if self.operations[index].start_ns > earliest_end_ns {
                break;
            }
            candidates.push(index);
            earliest_end_ns = earliest_end_ns.min(self.operations[index].end_ns);
        }

        // A write counts as ending no later than any operation that saw its value. If the value was
        // seen before the write began, the write ends before it starts, and can never be next.
        candidates.retain(|&index| self.operations[index].start_ns <= earliest_end_ns);

        // Only the first one of several equivalent uncertain operations has to be tried.
        let mut seen_effects = HashSet::new();
        let uncertain =
            (self.certain_count..self.operations.len()).filter(|&index| !self.is_linearized[index]);
        candidates.extend(
            uncertain
                .take_while(|&index| self.operations[index].start_ns <= earliest_end_ns)
                .filter(|&index| {
                    seen_effects.insert((
                        self.operations[index].precondition,
                        self.operations[index].new_value,
                    ))
                }),
        );
        candidates
    }

    /// Linearizes the last of `choices` that leads to an unvisited state; false if there is none.
    fn linearize_one_of(&mut self, mut choices: Vec<usize>) -> bool {
        while let Some(index) = choices.pop() {
            let value_before = self.value;
            let window_start_before = self.window_start;
            self.is_linearized[index] = true;
            while self.window_start < self.certain_count && self.is_linearized[self.window_start] {
                self.window_start += 1;
            }
            if index < self.certain_count {
                self.window_end = self.window_end.max(index + 1);
            }

            let operation = &self.operations[index];
            self.value = operation.new_value.unwrap_or(self.value);
            // A read has no alternatives, so only the states after writes are remembered.
            if operation.new_value.is_none() || self.visited.insert(self.state()) {
                if operation.is_certain {
                    self.certain_remaining -= 1;
                }
                self.path.push(Choice {
                    operation: index,
                    value_before,
                    window_start_before,
                    alternatives: choices,
                });
                return true;
            }

            // This state was visited before.
            self.is_linearized[index] = false;
            self.value = value_before;
            self.window_start = window_start_before;
        }
        false
    }

    fn state(&self) -> SearchState {
        SearchState {
            window_start: self.window_start,
            certain_bits: pack_bits(
                &self.is_linearized[self.window_start..self.window_end.max(self.window_start)],
            ),
            uncertain_bits: pack_bits(&self.is_linearized[self.certain_count..]),
            value: self.value,
        }
    }
}

/// One bit per flag. Trailing words that are zero are dropped, so that equal states compare as
/// equal although `window_end` does not shrink when the search backtracks.
fn pack_bits(flags: &[bool]) -> Box<[u64]> {
    let mut words: Vec<u64> = flags
        .chunks(64)
        .map(|chunk| {
            chunk
                .iter()
                .rev()
                .fold(0, |word, &flag| word << 1 | u64::from(flag))
        })
        .collect();

    while words.last() == Some(&0) {
        words.pop();
    }
    words.into()
}
