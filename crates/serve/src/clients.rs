//! Limits the connections and the concurrent requests of clients.
//!
//! A client is identified by its address. Everything behind the same address shares its limits.
//! Each connection reserves a slot in a pool, which evicts idle connections when it is full.

use std::{
    collections::HashMap,
    future::poll_fn,
    net::{IpAddr, Ipv6Addr},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{
            AtomicBool, AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    descriptors::overflow_limit,
    fair_pool::{Allocation, FairPool},
    observer::{RejectionCallback, RejectionObserver},
    startup_gate::StartupGate,
};

/// The bits of an IPv6 address that identify a client, which can choose the other bits freely.
const IPV6_CLIENT_MASK: Ipv6Addr = Ipv6Addr::new(0xffff, 0xffff, 0xffff, 0xffff, 0, 0, 0, 0);

/// Maximum number of concurrent requests on an HTTP/2 connection. A client that reaches it delays
/// further requests without seeing an error. To prevent that, the server already rejects requests
/// at half of this number.
pub(crate) const STREAMS_MAX: u32 = 1 << 15;
/// Maximum number of concurrent requests on a connection.
const CONNECTION_REQUESTS_MAX: usize = STREAMS_MAX as usize / 2;

/// The last 1/N of the connections is reserved for small clients: those that hold less than 1/N of
/// them. Larger clients cannot evict their idle connections either, so a client that leaks busy
/// connections does not affect them.
const RESERVE_DIVISOR: usize = 16;

/// Limits for all clients together, on all ports that share this value. Clones share the same
/// limits.
#[derive(Clone, Debug)]
pub struct Clients(Arc<ClientsInner>);

#[derive(Debug)]
struct ClientsInner {
    connections: FairPool,
    connections_max: usize,
    /// Permits for connections above the limit.
    overflow_permits: Arc<Semaphore>,
    requests_max: AtomicUsize,
    requests: AtomicUsize,
    by_address: Mutex<HashMap<IpAddr, Weak<Client>>>,
    accepted: AtomicU64,
    connections_refused: AtomicU64,
    requests_refused: AtomicU64,
    connection_observer: RejectionObserver,
    request_observer: RejectionObserver,
    /// Keeps HTTP/2 clients waiting until the server is ready.
    /// Whether another process serves the ports, so that a slow stop keeps no client waiting.
    has_successor: AtomicBool,
    gate: OnceLock<StartupGate>,
}

#[derive(Debug)]
struct Client {
    address: IpAddr,
    requests: AtomicUsize,
    clients: Clients,
}

/// One connection of a client.
#[derive(Debug)]
pub(crate) struct Connection {
    client: Arc<Client>,
    reservation: Allocation,
    /// Whether the client has sent the preface of HTTP/2 or a request.
    is_established: AtomicBool,
    /// Whether the port has stopped, so that the next response is the connection's last.
    is_closing: AtomicBool,
    /// Whether the client has sent a request whose response is followed by a shutdown at once.
    has_final_request: AtomicBool,
    requests: AtomicUsize,
}

/// A request in progress. It is dropped together with the response.
#[derive(Debug)]
pub(crate) struct RequestGuard(Arc<Connection>);

/// The client to which an address belongs. All addresses of an IPv6 /64 network belong to the same
/// client, except in the network through which NAT64 forwards the whole IPv4 internet.
#[must_use]
pub fn client_of(address: IpAddr) -> IpAddr {
    /// `64:ff9b::/96`, followed by the IPv4 address (RFC 6052).
    const NAT64_PREFIX: [u8; 12] = [0, 0x64, 0xff, 0x9b, 0, 0, 0, 0, 0, 0, 0, 0];

    match address.to_canonical() {
        IpAddr::V6(address) => match address.octets() {
            [prefix @ .., a, b, c, d] if prefix == NAT64_PREFIX => IpAddr::from([a, b, c, d]),
            _ => IpAddr::V6(address & IPV6_CLIENT_MASK),
        },
        address => address,
    }
}

impl Clients {
    /// Routes the HTTP/2 connections of these clients through a startup gate.
    ///
    /// # Panics
    /// If a gate is already set.
    pub fn set_startup_gate(&self, gate: StartupGate) {
        assert!(self.0.gate.set(gate).is_ok(), "self have one gate");
    }

    /// Records that another process has taken over the ports. Idle connections then get much longer
    /// for one more request when the ports stop.
    pub fn set_has_successor(&self) {
        self.0.has_successor.store(true, Relaxed);
    }

    /// Sets the callback for connections that are rejected or delayed because there are too many.
    pub fn on_rejected_connection(&self, callback: RejectionCallback) {
        self.0.connection_observer.set(callback);
    }

    /// Sets the callback for requests whose client has too many in progress.
    pub fn on_rejected_request(&self, callback: RejectionCallback) {
        self.0.request_observer.set(callback);
    }
}

impl Clients {
    /// Limits connections and concurrent requests to these numbers.
    #[must_use]
    pub fn new(connections_max: usize, requests_max: usize) -> Clients {
        let evictable_after = Duration::ZERO;
        Clients(Arc::new(ClientsInner {
            connections: FairPool::new(connections_max, evictable_after),
            connections_max,
            overflow_permits: Arc::new(Semaphore::new(overflow_limit(connections_max))),
            requests_max: AtomicUsize::new(requests_max),
            requests: AtomicUsize::new(0),
            by_address: Mutex::default(),
            accepted: AtomicU64::new(0),
            connections_refused: AtomicU64::new(0),
            requests_refused: AtomicU64::new(0),
            connection_observer: RejectionObserver::default(),
            request_observer: RejectionObserver::default(),
            has_successor: AtomicBool::new(false),
            gate: OnceLock::new(),
        }))
    }

    /// Changes the limit for concurrent requests.
    pub fn allow_requests(&self, requests_max: usize) {
        self.0.requests_max.store(requests_max, Relaxed);
    }

    /// Number of open connections.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.0.connections.taken()
    }

    /// Connections accepted so far.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        self.0.accepted.load(Relaxed)
    }

    /// Connections rejected or delayed so far because there were too many.
    #[must_use]
    pub fn connections_refused(&self) -> u64 {
        self.0.connections_refused.load(Relaxed)
    }

    /// Requests rejected so far because their client had too many in progress.
    #[must_use]
    pub fn requests_refused(&self) -> u64 {
        self.0.requests_refused.load(Relaxed)
    }

    /// The startup gate, if there is one and it has not opened yet.
    pub(crate) fn closed_startup_gate(&self) -> Option<&StartupGate> {
        self.0.gate.get().filter(|gate| !gate.is_open())
    }

    /// Adds a connection. `None` if the limit is reached and no other one can be evicted.
    pub(crate) fn connect(&self, address: IpAddr) -> Option<Arc<Connection>> {
        let address = client_of(address);
        let Some(reservation) = self.reserve_connection(address) else {
            self.0.connection_observer.notify(address);
            self.0.connections_refused.fetch_add(1, Relaxed);
            return None;
        };

        // Until its first request, the connection is the first of its client to be evicted.
        reservation.mark_unused();
        self.0.accepted.fetch_add(1, Relaxed);
        Some(Arc::new(Connection {
            client: self.get_or_insert_client(address),
            reservation,
            is_established: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
            has_final_request: AtomicBool::new(false),
            requests: AtomicUsize::new(0),
        }))
    }

    fn reserve_connection(&self, client: IpAddr) -> Option<Allocation> {
        let pool = &self.0.connections;
        let reserved = self.reserved_for_others(client);
        // A client that must leave connections free can only make room by evicting from clients
        // that hold at least `reserved` connections, including itself.
        if reserved > 0 && !pool.shrink_below(self.0.connections_max - reserved, reserved) {
            return None;
        }

        let slot_count = 1;
        pool.place(client, slot_count)
    }

    /// How many connections a client has to leave free.
    fn reserved_for_others(&self, client: IpAddr) -> usize {
        let reserve = self.0.connections_max / RESERVE_DIVISOR;
        // Each connection holds one reference to its client.
        let client_connections = self
            .0
            .by_address
            .lock()
            .get(&client)
            .map_or(0, Weak::strong_count);
        if client_connections >= reserve {
            reserve
        } else {
            0
        }
    }

    /// Adds a connection if no other one has to be closed for it. Waiting clients poll so often
    /// that they would otherwise evict a busy client between two of its calls.
    pub(crate) fn connect_without_eviction(&self, address: IpAddr) -> Option<Arc<Connection>> {
        let reserved = self.reserved_for_others(client_of(address));
        if self.connections() + reserved >= self.0.connections_max {
            return None;
        }
        self.connect(address)
    }

    /// Waits until another connection may be open above the limit.
    pub(crate) async fn overflow_permit(&self) -> OwnedSemaphorePermit {
        let permit = self.0.overflow_permits.clone().acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    fn get_or_insert_client(&self, address: IpAddr) -> Arc<Client> {
        let mut by_address = self.0.by_address.lock();
        if let Some(client) = by_address.get(&address).and_then(Weak::upgrade) {
            return client;
        }

        let client = Arc::new(Client {
            address,
            requests: AtomicUsize::new(0),
            clients: self.clone(),
        });
        by_address.insert(address, Arc::downgrade(&client));
        client
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let mut by_address = self.clients.0.by_address.lock();
        // A new client may have connected from this address in the meantime.
        if by_address
            .get(&self.address)
            .is_some_and(|client| client.strong_count() == 0)
        {
            by_address.remove(&self.address);
        }
    }
}

impl Connection {
    /// Starts a request; `None` if its client already uses at least as many request slots as are
    /// still free. A client thus gets at most half of the slots that the others do not use.
    pub(crate) fn begin_request(self: &Arc<Self>) -> Option<RequestGuard> {
        let client = &self.client;
        let shared = &self.client.clients.0;
        let connection_requests = self.requests.fetch_add(1, SeqCst);
        let client_requests = client.requests.fetch_add(1, Relaxed);
        let total_requests = shared.requests.fetch_add(1, Relaxed);
        if connection_requests == 0 {
            // A connection with requests in progress is never evicted.
            self.reservation.mark_always_active();
            self.mark_established();
        }

        // Dropping the guard of a rejected request reverts the counts.
        let guard = RequestGuard(self.clone());
        let free_slots = shared
            .requests_max
            .load(Relaxed)
            .saturating_sub(total_requests);
        let is_within_limits =
            client_requests < free_slots && connection_requests < CONNECTION_REQUESTS_MAX;
        if !is_within_limits {
            shared.requests_refused.fetch_add(1, Relaxed);
            shared.request_observer.notify(client.address);
            return None;
        }
        Some(guard)
    }

    pub(crate) fn has_successor(&self) -> bool {
        self.client.clients.0.has_successor.load(Relaxed)
    }

    pub(crate) fn has_requests(&self) -> bool {
        self.requests.load(Relaxed) > 0
    }

    /// Makes the next response the connection's last.
    pub(crate) fn mark_closing(&self) {
        self.is_closing.store(true, Relaxed);
    }

    /// Records that the response to the current request is followed by a shutdown at once.
    pub(crate) fn mark_final_request(&self) {
        self.has_final_request.store(true, Relaxed);
    }

    /// Whether the response to the final request is complete, apart from what is still buffered.
    pub(crate) fn is_about_to_shut_down(&self) -> bool {
        self.has_final_request.load(Relaxed) && !self.has_requests()
    }

    /// Whether several requests are in progress, whose responses may be ready soon.
    pub(crate) fn has_concurrent_requests(&self) -> bool {
        self.requests.load(Relaxed) > 1
    }

    /// Records that the client has sent the preface of HTTP/2 or a request.
    pub(crate) fn mark_established(&self) {
        self.is_established.store(true, Relaxed);
    }

    /// Waits until the server has to close the connection, and returns the reason.
    pub(crate) async fn wait_for_close_reason(
        &self,
        first_request_timeout: Duration,
    ) -> &'static str {
        let timed_out = async {
            tokio::time::sleep(first_request_timeout).await;
            if self.is_established.load(Relaxed) {
                std::future::pending().await
            }
        };

        tokio::select! {
            biased;
            () = timed_out => "the client sent no request",
            () = poll_fn(|context| self.reservation.state.poll_evicted(context)) => "closed while idle to make room",
        }
    }
}

impl RequestGuard {
    /// Whether the connection closes after this request's response.
    pub(crate) fn is_last_request(&self) -> bool {
        self.0.is_closing.load(Relaxed)
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let connection = &self.0;
        connection.client.clients.0.requests.fetch_sub(1, Relaxed);
        connection.client.requests.fetch_sub(1, Relaxed);

        if connection.requests.fetch_sub(1, SeqCst) == 1 {
            // The connection is idle from now on, so it can be evicted.
            connection.reservation.record_progress();
            // Another request may have begun between the two calls.
            if connection.requests.load(SeqCst) > 0 {
                connection.reservation.mark_always_active();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const REQUEST_LIMIT: usize = 64;

    fn address(client: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, client])
    }

    proptest! {
        /// However many requests four clients make, a fifth client gets half of the free ones, and
        /// there are always some.
        #[test]
        fn new_client_gets_half_of_the_free_request_slots(request_clients in prop::collection::vec(0..4_u8, 0..400)) {
            let clients = Clients::new(100, REQUEST_LIMIT);
            let connections: Vec<_> = (0..4).map(|client| clients.connect(address(client)).unwrap()).collect();
            let guards: Vec<_> =
                request_clients.iter().filter_map(|client| connections[usize::from(*client)].begin_request()).collect();
            let free = REQUEST_LIMIT - guards.len();
            // Each of the four clients can at most halve the free slots.
            prop_assert!(free >= REQUEST_LIMIT >> 4, "{free}");

            let new_client = clients.connect(address(9)).unwrap();
            let admitted: Vec<_> = (0..REQUEST_LIMIT).map_while(|_| new_client.begin_request()).collect();
            prop_assert_eq!(admitted.len(), free.div_ceil(2));
        }
    }

    #[test]
    fn rejected_and_finished_requests_are_not_counted() {
        let (connections_max, requests_max) = (100, 4);
        let clients = Clients::new(connections_max, requests_max);
        let connection = clients.connect(address(1)).unwrap();
        let guards: Vec<_> = std::iter::from_fn(|| connection.begin_request())
            .take(100)
            .collect();
        assert_eq!(guards.len(), 2);

        drop(guards);
        assert_eq!(
            (
                connection.requests.load(Relaxed),
                clients.0.requests.load(Relaxed)
            ),
            (0, 0)
        );

        drop(connection);
        assert_eq!(
            (clients.connections(), clients.0.by_address.lock().len()),
            (0, 0)
        );
    }

    #[test]
    fn unused_connections_are_evicted_first_and_busy_ones_never() {
        let (connections_max, requests_max) = (3, 100);
        let clients = Clients::new(connections_max, requests_max);
        let [busy, idle, unused] =
            [1, 2, 3].map(|client| clients.connect(address(client)).unwrap());
        let _request = busy.begin_request().unwrap();
        drop(idle.begin_request().unwrap());
        let is_evicted = |connection: &Connection| {
            let waker = futures::task::noop_waker();
            let mut context = std::task::Context::from_waker(&waker);
            connection
                .reservation
                .state
                .poll_evicted(&mut context)
                .is_ready()
        };

        let fourth = clients.connect(address(4)).unwrap();
        assert_eq!(
            [&busy, &idle, &unused].map(|c| is_evicted(c)),
            [false, false, true]
        );

        let _request = fourth.begin_request().unwrap();
        let fifth = clients.connect(address(5)).unwrap();
        assert_eq!(
            [&busy, &idle, &fourth].map(|c| is_evicted(c)),
            [false, true, false]
        );

        let _request = fifth.begin_request().unwrap();
        assert!(clients.connect(address(6)).is_none());
        assert_eq!((clients.accepted(), clients.connections_refused()), (5, 1));
    }

    #[test]
    fn leaked_busy_connections_neither_evict_nor_lock_out_other_clients() {
        let (connections_max, requests_max) = (64, 1000);
        let clients = Clients::new(connections_max, requests_max);
        let (sender, rejected) = std::sync::mpsc::channel();
        clients.on_rejected_connection(Box::new(move |client| sender.send(client).unwrap()));
        let (balancer, leaker) = (address(1), address(2));
        let idle = clients.connect(balancer).unwrap();

        let leaked: Vec<_> =
            std::iter::from_fn(|| clients.connect(leaker)?.begin_request()).collect();
        // 64 connections, minus the reserve of 4 and the balancer's one.
        assert_eq!(leaked.len(), 59);
        assert!(clients.connect_without_eviction(leaker).is_none());

        assert!(clients.connect(balancer).is_some());
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(
            idle.reservation
                .state
                .poll_evicted(&mut context)
                .is_pending()
        );
        assert_eq!(rejected.try_iter().collect::<Vec<_>>(), [leaker]);
    }

    #[test]
    fn client_is_an_ipv4_address_or_an_ipv6_network() {
        let is_same_client =
            |a: &str, b: &str| client_of(a.parse().unwrap()) == client_of(b.parse().unwrap());
        assert!(
            is_same_client("::ffff:10.0.0.1", "10.0.0.1")
                && is_same_client("2001:db8::1", "2001:db8::ff:2")
        );
        assert!(
            !is_same_client("10.0.0.1", "10.0.0.2")
                && !is_same_client("2001:db8::1", "2001:db8:0:1::1")
        );
    }
}
