//! For `quorate chaos`. Not a public API.
//!
//! `OutsideWrites` lists the revisions created by clients that are not part of the recorded
//! history. `BALANCER_ENDPOINT` is the endpoint name recorded for requests through the load
//! balancer.

pub use crate::outside_writes::OutsideWrites;
pub use crate::read_your_writes::BALANCER_ENDPOINT;
use crate::{Record, Report, Settings};

/// Like [`crate::check`], but attributes to other clients only the revisions that `outside` allows.
pub fn check(history: &[Record], settings: &Settings, outside: &OutsideWrites) -> Report {
    crate::run_checkers(history, settings, outside)
}
