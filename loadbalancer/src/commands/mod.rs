//! Commands that deal with the announcements that balancers read. They are here to share the balancer's parser and its health checks.

pub mod announce;
mod probe;
pub mod services;

pub use probe::{Probe, ProbeArgs};
