//! Limits retries, so that they do not multiply the load on backends that fail because they are
//! overloaded.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// One retry is allowed per this many requests.
const REQUESTS_PER_RETRY: u64 = 5;
/// The largest burst of retries. A backend that dies can have this many requests in flight, and
/// each of them needs a retry.
const RETRY_BURST_MAX: u64 = 4096;
const TOKENS_MAX: u64 = RETRY_BURST_MAX * REQUESTS_PER_RETRY;

/// Allows a retry for every few requests.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    /// Each request deposits one token, and a retry withdraws [`REQUESTS_PER_RETRY`].
    tokens: AtomicU64,
}

impl Default for RetryBudget {
    fn default() -> RetryBudget {
        RetryBudget {
            tokens: AtomicU64::new(TOKENS_MAX),
        }
    }
}

impl RetryBudget {
    /// Records a request.
    pub(crate) fn deposit(&self) {
        // Requests that arrive together may exceed the limit a little.
        if self.tokens.load(Relaxed) < TOKENS_MAX {
            self.tokens.fetch_add(1, Relaxed);
        }
    }

    /// Takes the tokens for one retry. Returns `false` if there are too few.
    pub(crate) fn try_withdraw(&self) -> bool {
        self.tokens
            .try_update(Relaxed, Relaxed, |tokens| {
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
        assert_eq!(withdraw_all(&budget), RETRY_BURST_MAX as usize);

        for _ in 0..52 {
            budget.deposit();
        }
        assert_eq!(withdraw_all(&budget), 10);
    }
}
