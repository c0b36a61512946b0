//! Internal API for the other crates of Quorate. It can change in any release.

mod error_metadata;

pub use error_metadata::{ERROR_HEADER, NOT_EXECUTED, OUTCOME_HEADER, UNKNOWN_OUTCOME};

use crate::codec::LaterFields;

/// An empty `downgradeInfo`, field 13 of `StatusResponse`.
pub const NO_DOWNGRADE: LaterFields = LaterFields(&[13 << 3 | 2, 0]);
