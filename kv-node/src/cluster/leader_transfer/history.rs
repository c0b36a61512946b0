//! The recent faults and leader transfers of this node. Each transfer delays further ones, so that
//! the leadership does not flap.

use std::time::Duration;

use tokio::time::Instant;

use crate::consensus::health::limits;

pub(super) struct History {
    tick: Duration,
    /// When the last transfer because of a fault was made, and the cooldown after it.
    forced: Option<(Instant, Duration)>,
    /// When the last transfer to a voter with a higher priority was made, and how many there were
    /// in a row.
    by_priority: Option<(Instant, u32)>,
    /// When a call to the leader was last overdue.
    missed_leader: Option<Instant>,
}

impl History {
    pub(super) fn new(tick: Duration) -> History {
        History {
            tick,
            forced: None,
            by_priority: None,
            missed_leader: None,
        }
    }

    /// Records a transfer because of a fault. The cooldown doubles if the previous one has ended
    /// recently.
    pub(super) fn note_forced(&mut self, now: Instant) {
        let longest = self.tick * limits::COOLDOWN_MAX;
        let recent = self
            .forced
            .filter(|(at, cooldown)| now < *at + *cooldown + longest);
        let doubled = recent.map(|(_, cooldown)| longest.min(2 * cooldown));
        self.forced = Some((now, doubled.unwrap_or(self.tick * limits::COOLDOWN)));
    }

    pub(super) fn in_cooldown(&self, now: Instant) -> bool {
        self.forced
            .is_some_and(|(at, cooldown)| now < at + cooldown)
    }

    /// Whether a transfer because of a fault was made within this time.
    pub(super) fn was_forced_within(&self, now: Instant, time: Duration) -> bool {
        self.forced.is_some_and(|(at, _)| now < at + time)
    }

    pub(super) fn note_missed_leader(&mut self, now: Instant) {
        self.missed_leader = Some(now);
    }

    pub(super) fn has_missed_leader_within(&self, now: Instant, time: Duration) -> bool {
        self.missed_leader.is_some_and(|at| now < at + time)
    }

    pub(super) fn note_by_priority(&mut self, now: Instant) {
        self.by_priority = Some((now, self.recent_by_priority(now).saturating_add(1)));
    }

    /// The number of recent transfers to a voter with a higher priority.
    pub(super) fn recent_by_priority(&self, now: Instant) -> u32 {
        let longest = self.tick * limits::COOLDOWN_MAX;
        let recent = self.by_priority.filter(|(at, _)| now < *at + longest);
        recent.map_or(0, |(_, count)| count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cooldown_doubles_up_to_its_limit_and_starts_over_after_a_quiet_time() {
        let mut history = History::new(Duration::from_millis(100));
        let mut now = Instant::now();
        let cooldowns = [0, 0, 0, 0, 0, 479, 480].map(|quiet_s| {
            now += Duration::from_secs(quiet_s);
            history.note_forced(now);
            let began = now;
            while history.in_cooldown(now) {
                now += Duration::from_secs(1);
            }
            (now - began).as_secs()
        });
        assert_eq!(cooldowns, [30, 60, 120, 240, 480, 480, 30]);
    }
}
