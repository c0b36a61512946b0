//! Internal API for the other crates of Quorate. It can change in any release.

pub mod balancers;
pub mod erase_log;
mod error_code;
mod error_metadata;
pub mod hold;
mod kept_history;
pub mod lease_prune;
pub mod messages;
pub mod quotas;
pub mod retry;

pub use error_code::ErrorCode;
pub use error_metadata::{ERROR_HEADER, NOT_EXECUTED, OUTCOME_HEADER, UNKNOWN_OUTCOME};

// Descriptive names for released items, whose own names cannot change.
pub use crate::{
    cluster::{
        Next as PlannedChange, Node as NodeReport, duration as format_duration_ms,
        health as health_label,
    },
    copies::Standby as StandbyStatus,
    was_cut_off as is_unprocessed_after_goaway,
};

pub use kept_history::KeptHistory;
