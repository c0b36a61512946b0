//! The endpoints of a client, and the order in which they are tried.
//!
//! One endpoint is preferred while it responds, so that serializable reads see the history of one
//! node and never go back in time. If it fails, the next healthy endpoint becomes the preferred
//! one, and remains so after the first has recovered.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::Uri;
use tokio::time::Instant;

use crate::auth::Auth;
use crate::connection::Connection;

/// For this time, an endpoint that failed is tried only after the others.
pub const PENALTY: Duration = Duration::from_secs(5);

/// The endpoints of a client, at least one, and its credentials.
pub(crate) struct EndpointPool {
    endpoints: Vec<EndpointState>,
    auth: Arc<Auth>,
    preferred_index: AtomicUsize,
}

struct EndpointState {
    connection: Arc<Connection>,
    penalized_until: Mutex<Option<Instant>>,
}

impl EndpointState {
    fn is_penalized(&self) -> bool {
        let penalized_until = self
            .penalized_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        penalized_until.is_some_and(|until| Instant::now() < until)
    }

    fn set_penalized_until(&self, until: Option<Instant>) {
        *self
            .penalized_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = until;
    }
}

impl EndpointPool {
    pub(crate) fn new(connections: Vec<Arc<Connection>>, auth: Arc<Auth>) -> EndpointPool {
        assert!(!connections.is_empty(), "a pool has at least one endpoint");

        let endpoints = connections
            .into_iter()
            .map(|connection| EndpointState {
                connection,
                penalized_until: Mutex::new(None),
            })
            .collect();
        EndpointPool {
            endpoints,
            auth,
            preferred_index: AtomicUsize::new(0),
        }
    }

    pub(crate) fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    pub(crate) fn connection(&self, index: usize) -> &Arc<Connection> {
        &self.endpoints[index].connection
    }

    pub(crate) fn connections(&self) -> impl Iterator<Item = &Arc<Connection>> {
        self.endpoints.iter().map(|state| &state.connection)
    }

    /// All endpoints: the preferred one, then those after it. Endpoints that failed recently come
    /// last.
    pub(crate) fn attempt_order(&self) -> Vec<usize> {
        let first = self.preferred_index.load(Ordering::Relaxed);
        let mut order: Vec<usize> = (0..self.endpoints.len())
            .map(|step| (first + step) % self.endpoints.len())
            .collect();
        order.sort_by_key(|&index| self.endpoints[index].is_penalized());
        order
    }

    /// The endpoint served a request. It replaces the preferred endpoint if that one is penalized.
    pub(crate) fn mark_succeeded(&self, index: usize) {
        self.endpoints[index].set_penalized_until(None);
        if self.endpoints[self.preferred_index.load(Ordering::Relaxed)].is_penalized() {
            self.preferred_index.store(index, Ordering::Relaxed);
        }
    }

    /// Marks the endpoint with this scheme, host and port as failed, after its stream broke.
    pub(crate) fn mark_stream_broken(&self, origin: &Uri) {
        let index = self
            .connections()
            .position(|connection| connection.endpoint().origin == *origin);
        if let Some(index) = index {
            self.mark_failed(index);
        }
    }

    /// The endpoint could not be reached, has no leader, or did not respond.
    pub(crate) fn mark_failed(&self, index: usize) {
        self.endpoints[index].set_penalized_until(Some(Instant::now() + PENALTY));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{EndpointPool, PENALTY};
    use crate::Config;
    use crate::auth::Auth;
    use crate::connection::{Connection, Dialer};
    use crate::endpoint::Endpoint;

    fn pool_of_size(size: usize) -> EndpointPool {
        let dialer = Dialer::new(&Config::new(["a:1"])).unwrap();
        let connections = (0..size)
            .map(|_| Arc::new(Connection::new(Endpoint::parse("a:1").unwrap(), &dialer)))
            .collect();
        let credentials = None;
        EndpointPool::new(connections, Arc::new(Auth::new(credentials)))
    }

    #[tokio::test(start_paused = true)]
    async fn failed_endpoint_is_tried_last_until_its_penalty_ends() {
        let pool = pool_of_size(3);
        assert_eq!(pool.attempt_order(), [0, 1, 2]);

        pool.mark_failed(0);
        assert_eq!(pool.attempt_order(), [1, 2, 0]);

        tokio::time::advance(PENALTY).await;
        assert_eq!(pool.attempt_order(), [0, 1, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn endpoint_that_replaces_the_preferred_one_stays_preferred() {
        let pool = pool_of_size(3);
        pool.mark_failed(0);
        pool.mark_succeeded(1);
        tokio::time::advance(PENALTY).await;
        assert_eq!(pool.attempt_order(), [1, 2, 0]);

        pool.mark_succeeded(2);
        assert_eq!(
            pool.attempt_order(),
            [1, 2, 0],
            "a response from another endpoint changes nothing while the preferred one is good"
        );
    }
}
