//! Which generation of the data is live, in a real or a simulated directory.

/// The contents of `CURRENT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Current {
    /// The live generation.
    pub(crate) generation: u64,
    /// The log index up to which it is durable, 0 at first.
    pub(crate) durable_index: u64,
}

pub(crate) const FIRST: Current = Current {
    generation: 1,
    durable_index: 0,
};
