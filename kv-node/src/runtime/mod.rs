//! Threads, tasks, clocks and addresses: small tools that know nothing of a key-value store.
//!
//! Imports no other layer.

// The macro for deliberate bugs, which the simulation must detect.
#[macro_use]
mod planted;

pub(crate) mod batch;
pub(crate) mod blocking;
pub(crate) mod resources;
pub(crate) mod shared;
pub(crate) mod thread_limit;
pub(crate) mod timer;
pub(crate) mod urls;
pub(crate) mod wall_clock;
