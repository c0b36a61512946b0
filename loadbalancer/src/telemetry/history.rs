//! Requests per second over the last minute, for the stats page.

/// Number of seconds that are kept.
pub(crate) const WINDOW_SECONDS: usize = 60;

/// The requests in each of the last [`WINDOW_SECONDS`] seconds.
#[derive(Debug, Default)]
pub(crate) struct RateHistory {
    last_total: u64,
    per_second: std::collections::VecDeque<u32>,
}

impl RateHistory {
    /// Records the total number of requests at the end of a second.
    pub(crate) fn record_total(&mut self, total: u64) {
        if self.per_second.len() == WINDOW_SECONDS {
            self.per_second.pop_front();
        }

        let delta = total.saturating_sub(self.last_total);
        self.per_second
            .push_back(u32::try_from(delta).unwrap_or(u32::MAX));
        self.last_total = total;
    }

    /// Requests in each second, oldest first.
    #[must_use]
    pub(crate) fn per_second(&self) -> Vec<u32> {
        self.per_second.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_the_last_minute() {
        let mut history = RateHistory::default();
        for second in 1..=100u64 {
            history.record_total(second * second);
        }

        let rates = history.per_second();
        assert_eq!(rates.len(), WINDOW_SECONDS);
        assert_eq!(rates.first().copied(), Some(41 * 41 - 40 * 40));
        assert_eq!(rates.last().copied(), Some(100 * 100 - 99 * 99));
    }
}
