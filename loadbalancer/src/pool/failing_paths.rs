//! Distinguishes a page that fails from an instance that fails.
//!
//! A failed request counts against its instance only if the previous request for that path did not
//! fail as well. Round-robin puts the successes of healthy instances between the failures of a
//! broken one, so those all count. A page that fails everywhere counts once.
//!
//! A failure also does not count if the pool's previous request failed on another instance. A
//! series of different pages that fail everywhere thus counts once too.
//!
//! A client that cycles through a few pages could keep every failure of a broken instance within
//! these exceptions. Two more rules prevent that:
//!
//! - A failing path has a rotation of its own. In a shared one, it may never reach another
//!   instance.
//! - If it then succeeds on another instance, the last one on which it failed becomes a *suspect*.
//!   The next failure of a suspect counts in any case.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use http::request::Parts;
use parking_lot::Mutex;

use crate::pool::round_robin::hash_request_pattern;

/// The paths are cleared when there are this many, because clients can make up any number of them.
const FAILING_PATHS_MAX: usize = 256;
/// The suspects are cleared when there are this many, because they include removed backends.
const SUSPECTS_MAX: usize = 256;

/// The paths of one pool whose last request failed. Paths that differ only in IDs count as one.
#[derive(Debug, Default)]
pub(crate) struct FailingPaths {
    failures: Mutex<Failures>,
    /// Spares requests the hash and the lock while no path is failing.
    has_failures: AtomicBool,
}

#[derive(Debug, Default)]
struct Failures {
    /// The failing paths, by the hashes of their patterns.
    paths: HashMap<u64, FailingPath>,
    /// The backend of the pool's last request, if that failed.
    last_backend: Option<SocketAddr>,
    suspects: HashSet<SocketAddr>,
}

#[derive(Debug)]
struct FailingPath {
    /// Where it failed last.
    backend: SocketAddr,
    /// `None` until the first request after its first failure.
    last_turn: Option<usize>,
}

impl FailingPaths {
    /// The turn of a request: `usual_turn`, unless its path is failing.
    pub(crate) fn next_turn(&self, request: &Parts, usual_turn: usize) -> usize {
        if !self.has_failures.load(Relaxed) {
            return usual_turn;
        }

        let pattern = hash_request_pattern(request);
        let mut failures = self.failures.lock();
        let Some(path) = failures.paths.get_mut(&pattern) else {
            return usual_turn;
        };

        let turn = path
            .last_turn
            .map_or(usual_turn, |last| last.wrapping_add(1));
        path.last_turn = Some(turn);
        turn
    }

    /// Returns whether the failure counts against the backend.
    pub(crate) fn record_failure(&self, request: &Parts, backend: SocketAddr) -> bool {
        let pattern = hash_request_pattern(request);
        let mut failures = self.failures.lock();
        if failures.paths.len() == FAILING_PATHS_MAX {
            failures.paths.clear();
        }

        let previous = failures.paths.get(&pattern);
        let has_path_worked = previous.is_none();
        let last_turn = previous.and_then(|path| path.last_turn);
        failures
            .paths
            .insert(pattern, FailingPath { backend, last_turn });
        self.has_failures.store(true, Relaxed);

        let previous_backend = failures.last_backend.replace(backend);
        let follows_failure_elsewhere = previous_backend.is_some_and(|other| other != backend);
        let is_suspect = failures.suspects.remove(&backend);
        is_suspect || (has_path_worked && !follows_failure_elsewhere)
    }

    pub(crate) fn record_success(&self, request: &Parts, backend: SocketAddr) {
        if !self.has_failures.load(Relaxed) {
            return;
        }

        let pattern = hash_request_pattern(request);
        let mut failures = self.failures.lock();
        failures.last_backend = None;
        let Some(path) = failures.paths.remove(&pattern) else {
            return;
        };
        self.has_failures.store(!failures.paths.is_empty(), Relaxed);

        if path.backend != backend {
            if failures.suspects.len() == SUSPECTS_MAX {
                failures.suspects.clear();
            }
            failures.suspects.insert(path.backend);
        }
    }
}
