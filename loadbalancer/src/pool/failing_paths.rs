//! Distinguishes a page that fails from an instance that fails.
//!
//! A failed request counts against its instance only if the previous request for that path did not
//! fail as well. Round-robin puts the successes of healthy instances between the failures of a
//! broken one, so those all count. A page that fails everywhere counts once.
//!
//! A failure also does not count if the pool's previous request failed on another instance. A
//! series of different pages that fail everywhere thus counts once too.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use http::request::Parts;
use parking_lot::Mutex;

use crate::pool::round_robin::hash_request_pattern;

/// The set is cleared when it reaches this size, because clients can make up any number of paths.
const FAILING_PATHS_MAX: usize = 256;

/// The paths of one pool whose last request failed. Paths that differ only in IDs count as one.
#[derive(Debug, Default)]
pub(crate) struct FailingPaths {
    failures: Mutex<Failures>,
    /// Spares successful requests the hash and the lock while `failures` is empty.
    has_failures: AtomicBool,
}

#[derive(Debug, Default)]
struct Failures {
    /// The hashes of the failing paths' patterns.
    patterns: HashSet<u64>,
    /// The backend of the pool's last request, if that failed.
    last_backend: Option<SocketAddr>,
}

impl FailingPaths {
    /// Returns whether the failure counts against the backend.
    pub(crate) fn record_failure(&self, request: &Parts, backend: SocketAddr) -> bool {
        let pattern = hash_request_pattern(request);
        let mut failures = self.failures.lock();
        if failures.patterns.len() == FAILING_PATHS_MAX {
            failures.patterns.clear();
        }

        self.has_failures.store(true, Relaxed);
        let has_path_worked = failures.patterns.insert(pattern);
        let previous_backend = failures.last_backend.replace(backend);
        has_path_worked && previous_backend.is_none_or(|previous| previous == backend)
    }

    pub(crate) fn record_success(&self, request: &Parts) {
        if !self.has_failures.load(Relaxed) {
            return;
        }

        let pattern = hash_request_pattern(request);
        let mut failures = self.failures.lock();
        failures.patterns.remove(&pattern);
        failures.last_backend = None;
        self.has_failures
            .store(!failures.patterns.is_empty(), Relaxed);
    }
}
