//! Finds the compaction that makes room under a nearly full prefix quota.
//!
//! A compaction discards the history of all prefixes, so it goes only as far as it helps the full
//! one. A prefix whose current data fills its quota causes none.

use kv_core::QuotaStatus;
use kv_store::Store;

use super::{STEP_DIVISOR, full_level};

/// A prefix that is nearly at its limit on bytes, or lacks the room for a rejected write.
#[derive(Debug)]
pub(super) struct FullPrefix {
    prefix: Vec<u8>,
    bytes: u64,
    bytes_max: u64,
    /// The size of a write that does not fit.
    rejected_bytes: Option<u64>,
}

pub(super) fn find_all(store: &Store) -> Vec<FullPrefix> {
    store.with_state(|state| {
        let check = |QuotaStatus { quota, usage, .. }| {
            let bytes_max = quota.bytes_max?;
            let rejected_bytes = state
                .rejected_write_bytes(&quota.prefix)
                .filter(|rejected| usage.bytes + rejected > bytes_max);
            (usage.bytes >= full_level(bytes_max) || rejected_bytes.is_some()).then(|| FullPrefix {
                prefix: quota.prefix.to_vec(),
                bytes: usage.bytes,
                bytes_max,
                rejected_bytes,
            })
        };
        state
            .quota_statuses()
            .into_iter()
            .filter_map(check)
            .collect()
    })
}

impl FullPrefix {
    /// The earliest revision, up to `limit`, at which a compaction makes enough room. Blocks.
    pub(super) fn compaction_target(&self, store: &Store, limit: i64) -> Option<i64> {
        // Each probe locks the state anew, so that writes are applied in between.
        let bytes_after = |revision| {
            store.with_state(|state| state.prefix_bytes_after_compaction(&self.prefix, revision))
        };
        let goal = self.goal_bytes(bytes_after(limit))?;

        let (mut too_early, mut enough) = (store.compacted().max(0), limit);
        while enough - too_early > 1 {
            let middle = too_early.midpoint(enough);
            if bytes_after(middle) <= goal {
                enough = middle;
            } else {
                too_early = middle;
            }
        }
        Some(enough)
    }

    /// The usage to which a compaction should bring the prefix; `None` if it would not help.
    /// `kept_bytes` is what no compaction may free: the current data and the recent history.
    fn goal_bytes(&self, kept_bytes: u64) -> Option<u64> {
        if kept_bytes >= self.bytes.min(self.bytes_max) {
            return None;
        }

        // Old history may always use half of the room that the kept data leaves. Otherwise a prefix
        // with much current data would cut the history of all others to gain a few bytes.
        let level = full_level(self.bytes_max).max(kept_bytes.midpoint(self.bytes_max));
        let below_level =
            (self.bytes >= level).then(|| (level - self.bytes_max / STEP_DIVISOR).max(kept_bytes));
        let with_room_for_write = self
            .rejected_bytes
            .and_then(|rejected| self.bytes_max.checked_sub(rejected))
            .filter(|goal| *goal >= kept_bytes);
        below_level.into_iter().chain(with_room_for_write).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_history_whose_removal_helps_is_discarded() {
        // The usage, the part of it that must be kept, a rejected write, and the goal.
        for (bytes, kept_bytes, rejected_bytes, expected) in [
            (740, 80, None, None),
            (750, 80, None, Some(700)),
            (990, 80, None, Some(700)),
            // Current data uses most of the quota.
            (810, 800, None, None),
            (900, 800, None, Some(850)),
            (1000, 990, None, Some(990)),
            (1000, 1000, None, None),
            // The quota was lowered.
            (1500, 1200, None, None),
            (1500, 80, None, Some(700)),
            // A large write fails although the usage is below the level.
            (720, 360, Some(360), Some(640)),
            (720, 360, Some(700), None),
            (720, 360, Some(5000), None),
        ] {
            let prefix = FullPrefix {
                prefix: Vec::new(),
                bytes,
                bytes_max: 1000,
                rejected_bytes,
            };
            assert_eq!(prefix.goal_bytes(kept_bytes), expected, "{prefix:?}");
        }
    }
}
