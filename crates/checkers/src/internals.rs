//! For `quorate chaos`. Not a public API.

pub use crate::outside_writes::OutsideWrites;
pub use crate::read_your_writes::BALANCER_ENDPOINT;
use crate::{Record, Report, Settings};

/// Like [`crate::check`], but attributes to other clients only the revisions that `outside` allows.
pub fn check(history: &[Record], settings: &Settings, outside: &OutsideWrites) -> Report {
    crate::run_checkers(history, settings, outside)
}
