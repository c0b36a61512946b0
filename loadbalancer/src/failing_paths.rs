//! Distinguishes a page that fails from an instance that fails.
//!
//! A failed request counts against its instance only if the previous request for that path did not
//! fail as well. Round-robin puts the successes of healthy instances between the failures of a
//! broken one, so those all count. A page that fails everywhere counts once.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use http::request::Parts;
use parking_lot::Mutex;

use crate::round_robin::hash_request_pattern;

/// The set is cleared when it reaches this size, because clients can make up any number of paths.
const FAILING_PATHS_MAX: usize = 256;

/// The paths of one pool whose last request failed. Paths that differ only in IDs count as one.
#[derive(Debug, Default)]
pub(crate) struct FailingPaths {
    /// The hashes of their patterns.
    patterns: Mutex<HashSet<u64>>,
    /// Spares successful requests the hash and the lock while the set is empty.
    has_patterns: AtomicBool,
}

impl FailingPaths {
    /// Returns whether the path worked until now.
    pub(crate) fn record_failure(&self, request: &Parts) -> bool {
        let pattern = hash_request_pattern(request);
        let mut patterns = self.patterns.lock();
        if patterns.len() == FAILING_PATHS_MAX {
            patterns.clear();
        }

        self.has_patterns.store(true, Relaxed);
        patterns.insert(pattern)
    }

    pub(crate) fn record_success(&self, request: &Parts) {
        if !self.has_patterns.load(Relaxed) {
            return;
        }

        let pattern = hash_request_pattern(request);
        let mut patterns = self.patterns.lock();
        patterns.remove(&pattern);
        self.has_patterns.store(!patterns.is_empty(), Relaxed);
    }
}
