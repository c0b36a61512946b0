//! For `quorate chaos` and the simulation. Not a public API.
//!
//! `BALANCER_ENDPOINT` is the endpoint name recorded for requests through the load balancer.

pub use crate::outside_writes::OutsideWrites;
pub use crate::read_your_writes::BALANCER_ENDPOINT;
use crate::{Record, Report, Settings};

// Descriptive names for released items, whose own names cannot change.
pub use crate::{
    history::{ANY as ANY_ENDPOINT, Test as RecordedCondition},
    wire::span as key_and_range_end,
};

/// Runs every checker on a recorded history, like [`crate::check`].
///
/// `outside_writes` lists the revisions created by clients that the history does not record. It
/// limits which unexplained revisions the checkers may attribute to such clients.
pub fn check(history: &[Record], settings: &Settings, outside_writes: &OutsideWrites) -> Report {
    crate::run_checkers(history, settings, outside_writes)
}
