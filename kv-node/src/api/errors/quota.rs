//! The message for a write that exceeds a prefix quota.

use kv_core::{ExceededLimit, QuotaViolation};
use kv_proto::internals::messages::PREFIX_QUOTA_EXCEEDED;

use crate::overview::remedies::{COMPACTION_EFFECT, pasteable_argument, raise_quota_command};

/// Names the prefix, the limit, and a command after which the write fits. The write may be an undo,
/// so the first remedy must keep the history.
pub(super) fn violation_message(violation: &QuotaViolation) -> String {
    let (limit, alternative) = match violation.limit {
        ExceededLimit::Bytes(max) => (
            format!("a limit of {max} bytes, including history"),
            format!(". A compaction also makes room, but it {COMPACTION_EFFECT}"),
        ),
        ExceededLimit::Keys(max) => (
            format!("a key limit of {max}"),
            ", or delete unneeded keys".to_owned(),
        ),
    };

    // A backquote would end the command in the message.
    let argument = pasteable_argument(&violation.prefix).filter(|word| !word.contains('`'));
    let command = raise_quota_command(
        argument.as_deref().unwrap_or("PREFIX"),
        &violation.quota,
        violation.needed,
    );

    let prefix = String::from_utf8_lossy(&violation.prefix);
    format!(
        "{PREFIX_QUOTA_EXCEEDED}: {prefix:?} has {limit}; raise it with `{command}`{alternative}"
    )
}
