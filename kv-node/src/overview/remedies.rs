//! Texts and commands that findings and errors share when a quota or a disk is full.
//!
//! A compaction cannot be reversed, and the history that it discards may be the only copy of keys
//! that were deleted by mistake. So advice begins with a remedy that keeps all data, and mentions a
//! compaction only together with its effect.

use kv_core::{KeyUsage, Quota};
use kv_process::shell::{self, shell_quote};

/// Follows any mention of a compaction that has no revision.
pub(crate) const COMPACTION_EFFECT: &str = "permanently discards the old values of all keys, so \
    earlier changes can no longer be undone or reverted";

/// A name as an argument of a command; `None` if it would not survive pasting.
pub(crate) fn pasteable_argument(name: &[u8]) -> Option<String> {
    let name = String::from_utf8_lossy(name);
    // Clients split a command at ` && ` and append their own flags to each part. So `--` cannot be
    // used to protect a name that starts with a dash. Hidden characters are invisible.
    let is_unusable = name.is_empty()
        || name.starts_with('-')
        || name.contains(" && ")
        || name.contains(char::REPLACEMENT_CHARACTER)
        || name.contains(shell::is_hidden);
    (!is_unusable).then(|| shell_quote(&*name))
}

/// The command that gives a quota twice the room of `needed`, and lowers no limit. It repeats both
/// limits, because clients before 0.2.0 remove one that is omitted. A field of 0 leaves its
/// limit unchanged.
pub(crate) fn raise_quota_command(
    prefix_argument: &str,
    quota: &Quota,
    needed: KeyUsage,
) -> String {
    let mut command = format!("quorate quota set {prefix_argument}");
    for (flag, limit, needed) in [
        ("bytes", quota.bytes_max, needed.bytes),
        ("keys", quota.keys_max, needed.keys),
    ] {
        if let Some(limit) = limit {
            command += &format!(" --{flag} {}", limit.max(needed.saturating_mul(2)));
        }
    }
    command
}
