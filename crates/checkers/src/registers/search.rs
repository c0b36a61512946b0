//! Searches for a valid order of operations, with the algorithm of Wing and Gong and Lowe's cache
//! of visited positions.
//!
//! An operation can be next if it began before any remaining operation ended, and if it is
//! compatible with the current value. A read is placed immediately, because that cannot rule out a
//! valid order. For writes, the search tries all possibilities, except positions that it has
//! already visited: the same operations placed, with the same value. (The crate porcupine-rs
//! implements the same search, but it starts a thread per key, and with diagnostics enabled it
//! reports a timeout as a violation.)

use std::collections::HashSet;

use super::step::{ABSENT, Step, ValueId};

/// The result of the search.
pub(super) enum SearchResult {
    /// There is a valid order.
    Linearizable,
    /// There is no valid order. Contains the longest one that was found.
    NotLinearizable(DeadEnd),
    /// The search was stopped after too many positions. Contains the longest order that was found.
    LimitReached(DeadEnd),
}

/// The end of an incomplete order.
#[derive(Default)]
pub(super) struct DeadEnd {
    /// Number of operations in the order.
    pub(super) placed_count: usize,
    /// The value at the end.
    pub(super) value: ValueId,
    /// The last write.
    pub(super) last_write: Option<usize>,
    /// The candidates for the next operation, none of which is compatible.
    pub(super) candidates: Vec<usize>,
}

/// Searches for a valid order of `steps`. They must be sorted: first the certain ones, which are
/// known to have taken effect, then the others, each by start time.
pub(super) fn find_linearization(steps: &[Step], positions_max: u64) -> SearchResult {
    let certain_count = steps.partition_point(|step| step.is_certain);
    let mut search = Search {
        steps,
        certain_count,
        is_placed: vec![false; steps.len()],
        window_start: 0,
        window_end: 0,
        certain_remaining: certain_count,
        value: ABSENT,
        path: Vec::new(),
        visited: HashSet::new(),
        deepest_dead_end: DeadEnd::default(),
    };

    for _ in 0..positions_max {
        if search.certain_remaining == 0 {
            return SearchResult::Linearizable;
        }
        if !search.advance() && !search.backtrack() {
            return SearchResult::NotLinearizable(search.deepest_dead_end);
        }
    }
    SearchResult::LimitReached(search.deepest_dead_end)
}

/// A position in the search: the placed steps and the current value. Placed are all certain steps
/// before `window_start`, and all steps whose bit is set.
#[derive(PartialEq, Eq, Hash)]
struct SearchPosition {
    window_start: usize,
    certain_bits: Box<[u64]>,
    uncertain_bits: Box<[u64]>,
    value: ValueId,
}

/// A placed operation and its untried alternatives.
struct Placement {
    step: usize,
    value_before: ValueId,
    window_start_before: usize,
    alternatives: Vec<usize>,
}

struct Search<'a> {
    steps: &'a [Step],
    /// The number of certain steps.
    certain_count: usize,
    is_placed: Vec<bool>,
    /// All certain steps before `window_start` are placed, and none from `window_end` on.
    window_start: usize,
    window_end: usize,
    certain_remaining: usize,
    value: ValueId,
    path: Vec<Placement>,
    visited: HashSet<SearchPosition>,
    deepest_dead_end: DeadEnd,
}

impl Search<'_> {
    /// Places one more operation; false if none is compatible.
    fn advance(&mut self) -> bool {
        let candidates = self.candidate_steps();
        let mut compatible: Vec<usize> = candidates
            .iter()
            .copied()
            .filter(|&step| self.may_be_next(step))
            .collect();
        if let Some(read) = compatible
            .iter()
            .find(|&&step| self.steps[step].new_value.is_none())
        {
            compatible = vec![*read];
        }

        // The last one is tried first, so it should be the most likely.
        compatible.sort_by_key(|&step| std::cmp::Reverse((self.steps[step].order_hint, step)));
        let has_advanced = self.place_one_of(compatible);

        if !has_advanced && self.path.len() >= self.deepest_dead_end.placed_count {
            let last_write = self
                .path
                .iter()
                .rev()
                .find(|placement| self.steps[placement.step].new_value.is_some());
            self.deepest_dead_end = DeadEnd {
                placed_count: self.path.len(),
                value: self.value,
                last_write: last_write.map(|placement| placement.step),
                candidates,
            };
        }
        has_advanced
    }

    /// Backtracks to the last operation that has an alternative, and places that one; false if
    /// there is none.
    fn backtrack(&mut self) -> bool {
        while let Some(last) = self.path.pop() {
            self.is_placed[last.step] = false;
            if self.steps[last.step].is_certain {
                self.certain_remaining += 1;
            }
            self.value = last.value_before;
            self.window_start = last.window_start_before;

            if self.place_one_of(last.alternatives) {
                return true;
            }
        }
        false
    }

    /// Whether a step is compatible with the current value and worth trying. If the last step is an
    /// uncertain one, this step must depend on it. Otherwise the order without the uncertain step,
    /// or with it at a later position, is just as good.
    fn may_be_next(&self, step: usize) -> bool {
        let step = &self.steps[step];
        step.accepts(self.value)
            && self.path.last().is_none_or(|last| {
                self.steps[last.step].is_certain || !step.accepts(last.value_before)
            })
    }

    /// All steps that could be next according to their times, whether compatible or not.
    fn candidate_steps(&self) -> Vec<usize> {
        let mut first_end_ns = u64::MAX;
        let mut candidates = Vec::new();
        for index in (self.window_start..self.certain_count).filter(|&index| !self.is_placed[index])
        {
            if self.steps[index].start_ns > first_end_ns {
                break;
            }
            candidates.push(index);
            first_end_ns = first_end_ns.min(self.steps[index].end_ns);
        }

        // A write counts as ending no later than any operation that saw its value. If the value was
        // seen before the write began, the write ends before it starts, and can never be placed.
        candidates.retain(|&index| self.steps[index].start_ns <= first_end_ns);

        // Only the first one of several equivalent uncertain steps has to be tried.
        let mut seen_effects = HashSet::new();
        let uncertain =
            (self.certain_count..self.steps.len()).filter(|&index| !self.is_placed[index]);
        candidates.extend(
            uncertain
                .take_while(|&index| self.steps[index].start_ns <= first_end_ns)
                .filter(|&index| {
                    seen_effects
                        .insert((self.steps[index].precondition, self.steps[index].new_value))
                }),
        );
        candidates
    }

    /// Places the last of these steps that leads to a new position.
    fn place_one_of(&mut self, mut choices: Vec<usize>) -> bool {
        while let Some(index) = choices.pop() {
            let value_before = self.value;
            let window_start_before = self.window_start;
            self.is_placed[index] = true;
            while self.window_start < self.certain_count && self.is_placed[self.window_start] {
                self.window_start += 1;
            }
            if index < self.certain_count {
                self.window_end = self.window_end.max(index + 1);
            }

            let step = &self.steps[index];
            self.value = step.new_value.unwrap_or(self.value);
            // A read has no alternatives, so only the positions after writes are remembered.
            if step.new_value.is_none() || self.visited.insert(self.position()) {
                if step.is_certain {
                    self.certain_remaining -= 1;
                }
                self.path.push(Placement {
                    step: index,
                    value_before,
                    window_start_before,
                    alternatives: choices,
                });
                return true;
            }

            // This position was visited before.
            self.is_placed[index] = false;
            self.value = value_before;
            self.window_start = window_start_before;
        }
        false
    }

    fn position(&self) -> SearchPosition {
        SearchPosition {
            window_start: self.window_start,
            certain_bits: pack_bits(
                &self.is_placed[self.window_start..self.window_end.max(self.window_start)],
            ),
            uncertain_bits: pack_bits(&self.is_placed[self.certain_count..]),
            value: self.value,
        }
    }
}

/// One bit per flag. Trailing words that are zero are dropped, so that equal positions compare as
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
