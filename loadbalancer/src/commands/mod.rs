//! Commands that deal with the announcements that balancers read. They are here to share the
//! balancer's parser and its health checks.
//!
//! `quorate` adds the client's flags, which keeps the command line's dependencies out of this
//! crate.

pub mod announce;
mod probe;
pub mod services;

pub use probe::{Probe, ProbeArgs};
