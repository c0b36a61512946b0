//! The message for a write that exceeds a prefix quota.

use kv_core::internals::{ExceededLimit, QuotaViolation};
use kv_proto::internals::messages::PREFIX_QUOTA_EXCEEDED;

/// Names the prefix, the limit and the remedy.
pub(super) fn violation_message(violation: &QuotaViolation) -> String {
    let prefix = String::from_utf8_lossy(&violation.prefix);
    let (limit, remedy) = match violation.limit {
        ExceededLimit::Bytes(max) => (
            format!("a limit of {max} bytes, including history"),
            "delete unneeded keys and compact the whole cluster's history",
        ),
        ExceededLimit::Keys(max) => (format!("a key limit of {max}"), "delete keys"),
    };

    format!(
        "{PREFIX_QUOTA_EXCEEDED}: {prefix:?} has {limit}; {remedy}, or raise the limit with \
         `quorate quota set`"
    )
}
