//! Reproducible random numbers from a seed (splitmix64).

use super::Crash;

pub(super) struct SeededRng(u64);

impl SeededRng {
    /// A generator with the seed of a random crash. The other kinds draw no numbers.
    pub(super) fn for_crash(crash: Crash) -> SeededRng {
        SeededRng(match crash {
            Crash::Random(seed) => seed,
            Crash::LoseAll | Crash::KeepAll => 0,
        })
    }

    pub(super) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number below `limit`, which must not be 0.
    pub(super) fn next_below(&mut self, limit: u64) -> u64 {
        self.next_u64() % limit
    }

    pub(super) fn next_bool(&mut self) -> bool {
        self.next_u64() & 1 == 1
    }
}
