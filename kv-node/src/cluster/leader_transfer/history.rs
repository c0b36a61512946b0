//! The recent faults and leader transfers of this node. Each transfer delays further ones, so that
//! the leadership does not flap.

use std::time::Duration;

use tokio::time::Instant;

use crate::consensus::health::limits;

pub(super) struct TransferHistory {
    /// The interval at which health is measured, and the unit of `limits`.
    tick: Duration,
    /// When the last transfer because of a fault was made, and the cooldown after it.
    last_forced_transfer: Option<(Instant, Duration)>,
    /// When the last transfer to a voter with a higher priority was made, and how many there were
    /// in a row.
    last_priority_transfer: Option<(Instant, u32)>,
    /// When a call to the leader was last overdue.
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

    /// Records a transfer because of a fault. The cooldown doubles if the previous one has ended
    /// recently.
    pub(super) fn record_forced_transfer(&mut self, now: Instant) {
        let cooldown_max = self.tick * limits::COOLDOWN_MAX;
        let cooldown = match self.last_forced_transfer {
            Some((recorded_at, previous)) if now < recorded_at + previous + cooldown_max => {
                cooldown_max.min(2 * previous)
            }
            _ => self.tick * limits::COOLDOWN,
        };
        self.last_forced_transfer = Some((now, cooldown));
    }

    pub(super) fn is_in_cooldown(&self, now: Instant) -> bool {
        self.last_forced_transfer
            .is_some_and(|(recorded_at, cooldown)| now < recorded_at + cooldown)
    }

    /// Whether a transfer because of a fault was made within this time.
    pub(super) fn has_recent_forced_transfer(&self, now: Instant, window: Duration) -> bool {
        self.last_forced_transfer
            .is_some_and(|(recorded_at, _)| now < recorded_at + window)
    }

    pub(super) fn record_overdue_leader_call(&mut self, now: Instant) {
        self.leader_call_overdue_at = Some(now);
    }

    pub(super) fn was_leader_call_overdue_within(&self, now: Instant, window: Duration) -> bool {
        self.leader_call_overdue_at
            .is_some_and(|recorded_at| now < recorded_at + window)
    }

    pub(super) fn record_priority_transfer(&mut self, now: Instant) {
        self.last_priority_transfer =
            Some((now, self.recent_priority_transfers(now).saturating_add(1)));
    }

    /// The number of recent transfers to a voter with a higher priority.
    pub(super) fn recent_priority_transfers(&self, now: Instant) -> u32 {
        let cooldown_max = self.tick * limits::COOLDOWN_MAX;
        match self.last_priority_transfer {
            Some((recorded_at, count)) if now < recorded_at + cooldown_max => count,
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

        let cooldowns = [0, 0, 0, 0, 0, 479, 480].map(|quiet_s| {
            now += Duration::from_secs(quiet_s);
            history.record_forced_transfer(now);
            let started_at = now;
            while history.is_in_cooldown(now) {
                now += Duration::from_secs(1);
            }
            (now - started_at).as_secs()
        });

        assert_eq!(cooldowns, [30, 60, 120, 240, 480, 480, 30]);
    }
}
