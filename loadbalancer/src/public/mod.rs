//! Protections for a site that anyone on the internet can reach. `--public` turns them on.

mod flags;
mod write_limit;

pub(crate) use flags::{ExplicitAddresses, PublicFlags};
pub(crate) use write_limit::WriteLimit;
