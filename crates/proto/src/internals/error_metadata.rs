//! The metadata that nodes and balancers add to their gRPC errors.

/// Metadata with the stable identifier of an error, as listed in `docs/reference/errors.md`.
pub const ERROR_HEADER: &str = "quorate-error";

/// Metadata that says whether a failed call can have had an effect.
pub const OUTCOME_HEADER: &str = "quorate-outcome";

/// The value of [`OUTCOME_HEADER`] if no step of the call has had an effect, or ever will.
pub const NOT_EXECUTED: &str = "not-executed";

/// The value of [`OUTCOME_HEADER`] if the call may have had an effect, or may still have one.
pub const UNKNOWN_OUTCOME: &str = "unknown";
