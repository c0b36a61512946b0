//! Which generation of the data is live, in a real or a simulated directory, and in which format.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

/// Whether a store has the current format, and may therefore contain what the previous release cannot read. Clones share the answer.
#[derive(Debug, Clone)]
pub(crate) struct Format(Arc<AtomicBool>);

impl Format {
    pub(crate) fn new(is_current: bool) -> Format {
        Format(Arc::new(is_current.into()))
    }

    pub(crate) fn is_current(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    pub(crate) fn upgrade(&self) {
        self.0.store(true, Ordering::Release);
    }
}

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
