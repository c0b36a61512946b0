//! Internal API for the other crates of Quorate. It can change in any release.

pub mod balancers;
mod error_code;
mod error_metadata;
pub mod hold;
pub mod lease_prune;
pub mod messages;
pub mod quotas;
pub mod retry;

pub use error_code::ErrorCode;
pub use error_metadata::{ERROR_HEADER, NOT_EXECUTED, OUTCOME_HEADER, UNKNOWN_OUTCOME};

// Encoded fields that are appended to a response, because its released struct cannot gain fields.
use crate::codec::AppendedFields;

/// An empty `downgradeInfo`, field 13 of `StatusResponse`: its tag with the length-delimited wire
/// type (2), and a length of 0.
pub const EMPTY_DOWNGRADE_INFO: AppendedFields = AppendedFields(&[13 << 3 | 2, 0]);
