//! Random numbers from a seed (splitmix64), identical on all machines.

use std::{ops::Range, time::Duration};

/// The multiplier of the 64-bit FNV hash.
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// A stream of numbers.
#[derive(Debug, Clone)]
pub(crate) struct Random(u64);

impl Random {
    /// Creates the stream of a seed.
    pub(crate) fn new(seed: u64) -> Random {
        Random(seed)
    }

    /// A separate stream for each purpose, which does not depend on how the others are used.
    pub(crate) fn for_purpose(seed: u64, purpose: &str) -> Random {
        let mut mixed = Random(seed);
        for byte in purpose.bytes() {
            mixed.0 ^= u64::from(byte).wrapping_mul(FNV_PRIME);
            mixed.0 = mixed.next();
        }
        mixed
    }

    /// The next number. The constants and shifts are those of splitmix64.
    #[allow(
        clippy::should_implement_trait,
        reason = "the stream never ends, so callers would have to unwrap every item"
    )]
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number below `limit`, which must not be 0.
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }

    /// A number in a range, which must not be empty.
    pub(crate) fn in_range(&mut self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end - range.start)
    }

    /// A duration in a range, in whole microseconds. An empty range yields its start.
    pub(crate) fn duration_in(&mut self, range: Range<Duration>) -> Duration {
        let start_us = range.start.as_micros() as u64;
        let end_us = (range.end.as_micros() as u64).max(start_us + 1);
        Duration::from_micros(self.in_range(start_us..end_us))
    }

    /// True with a probability of `percent`.
    pub(crate) fn chance_percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// An element of a list, which must not be empty.
    pub(crate) fn pick<'a, T>(&mut self, list: &'a [T]) -> &'a T {
        &list[self.below(list.len() as u64) as usize]
    }
}
