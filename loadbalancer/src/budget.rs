//! Limits retries, so that they do not multiply the load on backends that fail because they are
//! overloaded.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Requests for which one retry is allowed.
const REQUESTS_PER_RETRY: u64 = 5;
/// Retries that can be saved up. A backend that dies can have as many requests in flight, and each
/// of them needs one.
const SAVED_MAX: u64 = 4096;

/// Allows a retry for every few requests.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    /// Requests that have not been used for a retry.
    saved: AtomicU64,
}

impl Default for RetryBudget {
    fn default() -> RetryBudget {
        RetryBudget {
            saved: AtomicU64::new(SAVED_MAX * REQUESTS_PER_RETRY),
        }
    }
}

impl RetryBudget {
    /// Records a request.
    pub(crate) fn save(&self) {
        // Requests that arrive together may exceed the limit a little.
        if self.saved.load(Relaxed) < SAVED_MAX * REQUESTS_PER_RETRY {
            self.saved.fetch_add(1, Relaxed);
        }
    }

    /// Whether a request may be retried.
    pub(crate) fn spend(&self) -> bool {
        let spend = |saved: u64| saved.checked_sub(REQUESTS_PER_RETRY);
        self.saved.fetch_update(Relaxed, Relaxed, spend).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fifth_request_can_be_retried() {
        let budget = RetryBudget::default();
        let retries = |budget: &RetryBudget| {
            std::iter::repeat_with(|| budget.spend())
                .take_while(|may| *may)
                .count()
        };
        assert_eq!(retries(&budget), SAVED_MAX as usize);
        (0..52).for_each(|_| budget.save());
        assert_eq!(retries(&budget), 10);
    }
}
