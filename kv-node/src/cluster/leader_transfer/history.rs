//! The recent faults and leader transfers of this node. Each transfer delays further ones, so that
//! the leadership does not flap.

use std::time::Duration;

use tokio::time::Instant;

use crate::consensus::health::limits;

/// A transfer because of a fault.
#[derive(Clone, Copy)]
struct ForcedTransfer {
    made_at: Instant,
    /// For how long afterwards this node is passed over as a leader, if possible.
    cooldown: Duration,
}

/// A transfer to a voter with a higher priority.
#[derive(Clone, Copy)]
struct PriorityTransfer {
    made_at: Instant,
    /// The number of such transfers in quick succession, including this one.
    consecutive_count: u32,
}

pub(super) struct TransferHistory {
    /// The interval at which health is measured, and the unit of `limits`.
    tick: Duration,
    last_forced_transfer: Option<ForcedTransfer>,
    last_priority_transfer: Option<PriorityTransfer>,
    /// When this node, as a follower, last found that its calls to the leader went unanswered.
    leader_call_overdue_at: Option<Instant>,
}

impl TransferHistory {
    pub(super) fn new(tick: Duration) -> TransferHistory {
        TransferHistory {
            tick,
            last_forced_transfer: None,
            last_priority_transfer: None,
            leader_call_overdue_at: None,
        }
    }

    /// Records a transfer because of a fault. The cooldown doubles if the previous one ended less
    /// than the maximum cooldown ago.
    pub(super) fn record_forced_transfer(&mut self, now: Instant) {
        let cooldown_max = self.tick * limits::COOLDOWN_TICKS_MAX;
        let cooldown = match self.last_forced_transfer {
            Some(previous) if now < previous.made_at + previous.cooldown + cooldown_max => {
                cooldown_max.min(2 * previous.cooldown)
            }
            _ => self.tick * limits::COOLDOWN_TICKS,
        };
        self.last_forced_transfer = Some(ForcedTransfer {
            made_at: now,
            cooldown,
        });
    }

    pub(super) fn is_in_cooldown(&self, now: Instant) -> bool {
        self.last_forced_transfer
            .is_some_and(|transfer| now < transfer.made_at + transfer.cooldown)
    }

    /// Whether a transfer because of a fault was made within this time.
    pub(super) fn has_recent_forced_transfer(&self, now: Instant, window: Duration) -> bool {
        self.last_forced_transfer
            .is_some_and(|transfer| now < transfer.made_at + window)
    }

    pub(super) fn record_overdue_leader_call(&mut self, now: Instant) {
        self.leader_call_overdue_at = Some(now);
    }

    pub(super) fn was_leader_call_overdue_within(&self, now: Instant, window: Duration) -> bool {
        self.leader_call_overdue_at
            .is_some_and(|recorded_at| now < recorded_at + window)
    }

    pub(super) fn record_priority_transfer(&mut self, now: Instant) {
        self.last_priority_transfer = Some(PriorityTransfer {
            made_at: now,
            consecutive_count: self.recent_priority_transfers(now).saturating_add(1),
        });
    }

    /// The number of recent transfers to a voter with a higher priority.
    pub(super) fn recent_priority_transfers(&self, now: Instant) -> u32 {
        let cooldown_max = self.tick * limits::COOLDOWN_TICKS_MAX;
        match self.last_priority_transfer {
            Some(last) if now < last.made_at + cooldown_max => last.consecutive_count,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cooldown_doubles_up_to_its_limit_and_starts_over_after_a_quiet_time() {
        let mut history = TransferHistory::new(Duration::from_millis(100));
        let mut now = Instant::now();

        // Each input is the number of seconds from the end of a cooldown to the next transfer. The
        // maximum cooldown is 480 s.
        let cooldowns_s = [0, 0, 0, 0, 0, 479, 480].map(|quiet_s| {
            now += Duration::from_secs(quiet_s);
            history.record_forced_transfer(now);
            let started_at = now;
            while history.is_in_cooldown(now) {
                now += Duration::from_secs(1);
            }
            (now - started_at).as_secs()
        });

        assert_eq!(cooldowns_s, [30, 60, 120, 240, 480, 480, 30]);
    }
}
