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

use super::step::{ABSENT, Step, Value};

/// The result of the search.
pub(super) enum SearchResult {
    /// There is a valid order.
    Order,
    /// There is no valid order. Contains the longest one that was found.
    None(Stuck),
    /// The search was stopped after too many positions. Contains the longest order that was found.
    TooMany(Stuck),
}

/// The end of an incomplete order.
#[derive(Default)]
pub(super) struct Stuck {
    /// Number of operations in the order.
    pub(super) placed: usize,
    /// The value at the end.
    pub(super) value: Value,
    /// The last write.
    pub(super) last: Option<usize>,
    /// The candidates for the next operation, none of which is compatible.
    pub(super) next: Vec<usize>,
}

/// Searches for a valid order of `steps`. They must be sorted: first the certain ones, then the
/// others, each by start time.
pub(super) fn search(steps: &[Step], positions_max: u64) -> SearchResult {
    let certain = steps.partition_point(|step| step.certain);
    let mut search = Search {
        steps,
        certain,
        placed: vec![false; steps.len()],
        low: 0,
        high: 0,
        certain_left: certain,
        value: ABSENT,
        path: Vec::new(),
        tried: HashSet::new(),
        furthest: Stuck::default(),
    };
    for _ in 0..positions_max {
        if search.certain_left == 0 {
            return SearchResult::Order;
        }
        if !search.forward() && !search.back() {
            return SearchResult::None(search.furthest);
        }
    }
    SearchResult::TooMany(search.furthest)
}

/// A position in the search: the placed steps and the current value. Placed are all certain steps
/// before `low`, and all steps whose bit is set.
#[derive(PartialEq, Eq, Hash)]
struct Position {
    low: usize,
    certain: Box<[u64]>,
    others: Box<[u64]>,
    value: Value,
}

/// A placed operation and its untried alternatives.
struct Placed {
    step: usize,
    value_before: Value,
    low_before: usize,
    others: Vec<usize>,
}

struct Search<'a> {
    steps: &'a [Step],
    /// The number of certain steps.
    certain: usize,
    placed: Vec<bool>,
    /// All certain steps before `low` are placed, and none from `high` on.
    low: usize,
    high: usize,
    certain_left: usize,
    value: Value,
    path: Vec<Placed>,
    tried: HashSet<Position>,
    furthest: Stuck,
}

impl Search<'_> {
    /// Places one more operation; false if none is compatible.
    fn forward(&mut self) -> bool {
        let open = self.open();
        let mut fitting: Vec<usize> = open
            .iter()
            .copied()
            .filter(|&step| self.may_be_next(step))
            .collect();
        if let Some(read) = fitting
            .iter()
            .find(|&&step| self.steps[step].after.is_none())
        {
            fitting = vec![*read];
        }
        // The last one is tried first, so it should be the most likely.
        fitting.sort_by_key(|&step| std::cmp::Reverse((self.steps[step].hint, step)));
        let forward = self.place_one_of(fitting);
        if !forward && self.path.len() >= self.furthest.placed {
            let last = self
                .path
                .iter()
                .rev()
                .find(|placed| self.steps[placed.step].after.is_some());
            self.furthest = Stuck {
                placed: self.path.len(),
                value: self.value,
                last: last.map(|placed| placed.step),
                next: open,
            };
        }
        forward
    }

    /// Backtracks to the last operation that has an alternative, and places that one; false if
    /// there is none.
    fn back(&mut self) -> bool {
        while let Some(last) = self.path.pop() {
            self.placed[last.step] = false;
            self.certain_left += usize::from(self.steps[last.step].certain);
            self.value = last.value_before;
            self.low = last.low_before;
            if self.place_one_of(last.others) {
                return true;
            }
        }
        false
    }

    /// Whether a step is compatible with the current value and worth trying. If the last step is an
    /// uncertain one, this step must depend on it. Otherwise the order without the uncertain step,
    /// or with it at a later position, is just as good.
    fn may_be_next(&self, step: usize) -> bool {
        let needed = |last: &Placed| {
            self.steps[last.step].certain || !self.steps[step].fits(last.value_before)
        };
        self.steps[step].fits(self.value) && self.path.last().is_none_or(needed)
    }

    /// All steps that could be next according to their times, whether compatible or not.
    fn open(&self) -> Vec<usize> {
        let mut first_end_ns = u64::MAX;
        let mut open = Vec::new();
        for index in (self.low..self.certain).filter(|&index| !self.placed[index]) {
            if self.steps[index].start_ns > first_end_ns {
                break;
            }
            open.push(index);
            first_end_ns = first_end_ns.min(self.steps[index].end_ns);
        }
        // A step ends before it starts if its value was read before it was written.
        open.retain(|&index| self.steps[index].start_ns <= first_end_ns);
        // Only the first one of several equivalent uncertain steps has to be tried.
        let mut alike = HashSet::new();
        let others = (self.certain..self.steps.len()).filter(|&index| !self.placed[index]);
        open.extend(
            others
                .take_while(|&index| self.steps[index].start_ns <= first_end_ns)
                .filter(|&index| alike.insert((self.steps[index].before, self.steps[index].after))),
        );
        open
    }

    /// Places the last of these steps that leads to a new position.
    fn place_one_of(&mut self, mut choices: Vec<usize>) -> bool {
        while let Some(index) = choices.pop() {
            let value_before = self.value;
            let low_before = self.low;
            self.placed[index] = true;
            while self.low < self.certain && self.placed[self.low] {
                self.low += 1;
            }
            if index < self.certain {
                self.high = self.high.max(index + 1);
            }
            let step = &self.steps[index];
            self.value = step.after.unwrap_or(self.value);
            if step.after.is_none() || self.tried.insert(self.position()) {
                self.certain_left -= usize::from(step.certain);
                self.path.push(Placed {
                    step: index,
                    value_before,
                    low_before,
                    others: choices,
                });
                return true;
            }
            self.placed[index] = false;
            self.value = value_before;
            self.low = low_before;
        }
        false
    }

    fn position(&self) -> Position {
        Position {
            low: self.low,
            certain: bits(&self.placed[self.low..self.high.max(self.low)]),
            others: bits(&self.placed[self.certain..]),
            value: self.value,
        }
    }
}

/// One bit per flag, without trailing words that are zero.
fn bits(flags: &[bool]) -> Box<[u64]> {
    let word = |flags: &[bool]| {
        flags
            .iter()
            .rev()
            .fold(0, |word, &flag| word << 1 | u64::from(flag))
    };
    let mut words: Vec<u64> = flags.chunks(64).map(word).collect();
    words.truncate(
        words
            .iter()
            .rposition(|word| *word != 0)
            .map_or(0, |last| last + 1),
    );
    words.into()
}
