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
    /// Each request deposits one token, and a retry withdraws [`REQUESTS_PER_RETRY`].
    tokens: AtomicU64,
}

impl Default for RetryBudget {
    fn default() -> RetryBudget {
        RetryBudget {
            tokens: AtomicU64::new(SAVED_MAX * REQUESTS_PER_RETRY),
        }
    }
}

impl RetryBudget {
    /// Records a request.
    pub(crate) fn deposit(&self) {
        // Requests that arrive together may exceed the limit a little.
        if self.tokens.load(Relaxed) < SAVED_MAX * REQUESTS_PER_RETRY {
            self.tokens.fetch_add(1, Relaxed);
        }
    }

    /// Whether a request may be retried.
    pub(crate) fn try_withdraw(&self) -> bool {
        self.tokens
            .fetch_update(Relaxed, Relaxed, |tokens| {
                tokens.checked_sub(REQUESTS_PER_RETRY)
            })
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fifth_request_can_be_retried() {
        let budget = RetryBudget::default();
        let withdraw_all = |budget: &RetryBudget| {
            std::iter::repeat_with(|| budget.try_withdraw())
                .take_while(|is_allowed| *is_allowed)
                .count()
        };
        assert_eq!(withdraw_all(&budget), SAVED_MAX as usize);

        for _ in 0..52 {
            budget.deposit();
        }
        assert_eq!(withdraw_all(&budget), 10);
    }
}
