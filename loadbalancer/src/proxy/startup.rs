//! Holds the first requests after a start until their backends are known. The ports open before
//! discovery and the first health checks have finished, so every restart would otherwise show error
//! pages.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::backend::health::State;
use crate::pool::Pool;
use crate::routes::{RouteTarget, Routes};

/// For how long after the start requests can be held.
const STARTUP_WAIT_MAX: Duration = Duration::from_secs(5);
/// For how long a path without a route waits. Services that reach the store through this balancer
/// may have lost their announcements while it was down.
const ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The first seconds of a listener.
#[derive(Debug)]
pub(super) struct StartupPeriod {
    started_at: Instant,
    /// Set by the first request to notice that `STARTUP_WAIT_MAX` has passed, so that later ones
    /// need not read the clock.
    is_over: AtomicBool,
}

impl StartupPeriod {
    pub(super) fn start() -> Self {
        StartupPeriod {
            started_at: Instant::now(),
            is_over: AtomicBool::new(false),
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_over.load(Relaxed)
    }

    /// Waits until it is known what serves `path`, or until the deadline.
    pub(super) async fn wait_for_route(&self, routes: &Routes, path: &str) {
        while self.started_at.elapsed() < STARTUP_WAIT_MAX {
            if self.is_ready_to_route(routes, path) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.is_over.store(true, Relaxed);
    }

    /// Whether a request for `path` can be answered without waiting for discovery. That includes
    /// a path that no service has announced within [`ANNOUNCEMENT_WAIT`].
    fn is_ready_to_route(&self, routes: &Routes, path: &str) -> bool {
        match routes.find(path) {
            _ if routes.is_loading() => false,
            Some(RouteTarget::Pool(pool)) => is_usable_or_fully_checked(&pool),
            Some(RouteTarget::Files(_)) => true,
            None => self.started_at.elapsed() >= ANNOUNCEMENT_WAIT,
        }
    }
}

/// Whether a backend is usable, or all have had their first health check. An empty pool is still
/// waiting for discovery.
fn is_usable_or_fully_checked(pool: &Pool) -> bool {
    let backends = pool.backends();
    let are_checked = backends.iter().all(|backend| {
        let (state, _since) = backend.state();
        state != State::Unchecked
    });
    pool.usable_count() > 0 || (are_checked && !backends.is_empty())
}
