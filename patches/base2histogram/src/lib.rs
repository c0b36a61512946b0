//! Takes the place of the crate of the same name in openraft (`[patch.crates-io]` in Cargo.toml).
//!
//! openraft records statistics even if its feature `runtime-stats` is disabled, although they
//! cannot be read then. The original crate builds lookup tables for them, which take 26 MB of
//! memory and slow down every start. This crate has the interface that openraft uses, and records
//! nothing.

use std::fmt;

/// A histogram that is always empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(T);

impl<T: Default> Histogram<T> {
    /// An empty histogram.
    #[must_use]
    pub fn new() -> Histogram<T> {
        Histogram::default()
    }

    /// Does nothing.
    pub fn record(&mut self, _value: u64) {}

    /// Does nothing.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns statistics in which all fields are 0.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// The number of recorded values, and percentiles from the 0.1th to the 99.9th: all of them are 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say which percentile it is")]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// An empty chart.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AsciiChart;

impl AsciiChart {
    /// An empty chart.
    #[must_use]
    pub fn new() -> AsciiChart {
        AsciiChart
    }

    /// Adds nothing.
    #[must_use]
    pub fn add(self, _name: impl Into<String>, _histogram: Histogram) -> AsciiChart {
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
