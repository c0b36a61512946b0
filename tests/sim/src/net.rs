//! The simulated network between nodes, and between clients and nodes.
//!
//! The network behaves like TCP and HTTP/2: each stream is in order, and lost packets are sent
//! again after a delay. Calls can overtake each other. If a link is cut, data in transit arrive
//! when it is restored. A connection breaks some time after its link was cut or its peer was
//! killed, together with all calls on it.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kv_node::{CachingResolver, ClientPort, Dial, PeerPort, Port, Transport, TransportError};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::{ConnectError, Status, body::Body};
use tower::{Service, service_fn, util::BoxCloneSyncService};

use crate::{
    link_faults::{DnsBehavior, Link, LinkFault, NetworkFaults},
    random::Random,
    trace::Trace,
};

/// The timeout for connecting, unless the caller has its own.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A connection on which nothing arrives breaks after this time, as with real keepalive probes.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time until a lost packet is sent again. It doubles with each further loss.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
/// The minimum delay of a message.
const DELAY_MIN: Duration = Duration::from_micros(50);
/// Bytes that a connection sends on a low-bandwidth link before the others get their turns.
const SEND_CHUNK_BYTES: usize = 4 << 10;
/// The time that a slow lookup takes.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of frames of a stream in transit.
const WINDOW_FRAMES: usize = 64;

/// The number of a host. Nodes count from 0, clients from [`FIRST_CLIENT_HOST`].
pub(crate) type Host = usize;
/// The number of the first client.
pub(crate) const FIRST_CLIENT_HOST: Host = 1000;

/// The delay and packet loss of the network.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Weather {
    /// Minimum delay in milliseconds.
    pub delay_ms_min: u64,
    /// Maximum delay in milliseconds.
    pub delay_ms_max: u64,
    /// Percentage of packets that are lost.
    pub lost_percent: u64,
}

/// A process on a host. Each start of a host is a different process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Process {
    /// The host.
    pub host: Host,
    /// Counts the starts of the host.
    pub boot_number: u64,
}

/// The ports of a process.
#[derive(Clone)]
pub(crate) struct Ports {
    /// The port for peers.
    pub peers: Port<PeerPort>,
    /// The port for clients.
    pub clients: Port<ClientPort>,
}

#[derive(Clone, Copy)]
enum PortKind {
    Peers,
    Clients,
}

/// The network of a run.
pub(crate) struct Net {
    /// A hash of all events, which must be the same in two runs of a seed.
    trace: Arc<Trace>,
    state: Mutex<NetState>,
    /// Notified when links are restored.
    links_restored: Notify,
}

struct NetState {
    random: Random,
    weather: Weather,
    /// Faults that change the weather, with their IDs, in the order in which they began. The last
    /// one applies.
    weather_overrides: Vec<(u64, Weather)>,
    /// The boot number and the ports of the process that runs on each host.
    processes: BTreeMap<Host, (u64, Ports)>,
    /// The number of faults that cut the link from one host to another.
    cut_links: BTreeMap<(Host, Host), u32>,
    /// The number of faults that freeze a host.
    frozen_hosts: BTreeMap<Host, u32>,
    /// For each host, how many cuts of its links and freezes have ended.
    heal_counts: BTreeMap<Host, u64>,
    connections: Vec<Weak<Connection>>,
    faults: NetworkFaults,
    /// The number of snapshots that leaders have begun to send.
    snapshot_count: u64,
}

/// An open connection.
struct Connection {
    from: Process,
    to: Process,
    broken: CancellationToken,
    /// The direction in which the connection is stuck behind a large message that was dropped.
    blocked_link: Mutex<Option<Link>>,
}

impl Connection {
    fn dial_direction(&self) -> Link {
        (self.from.host, self.to.host)
    }

    /// Whether a link fault blocks this connection in one direction. After a dropped message, it
    /// stays blocked for as long as the link drops large messages.
    fn is_blocked(&self, faults: &NetworkFaults, link: Link) -> bool {
        let drops_large_messages = faults.should_drop(link, usize::MAX);
        faults.is_firewalled(self.dial_direction())
            || (*self.blocked_link.lock() == Some(link) && drops_large_messages)
    }
}

impl NetState {
    fn is_cut(&self, from: Host, to: Host) -> bool {
        let is_frozen = |host| self.frozen_hosts.contains_key(&host);
        self.cut_links.contains_key(&(from, to)) || is_frozen(from) || is_frozen(to)
    }

    fn record_heal(&mut self, hosts: impl IntoIterator<Item = Host>) {
        for host in hosts {
            *self.heal_counts.entry(host).or_default() += 1;
        }
    }

    /// Whether this is the current process of its host. Clients never crash.
    fn is_up(&self, process: Process) -> bool {
        process.host >= FIRST_CLIENT_HOST
            || self
                .processes
                .get(&process.host)
                .is_some_and(|(boot_number, _)| *boot_number == process.boot_number)
    }

    fn draw_delay(&mut self, link: Link) -> Duration {
        let Weather {
            delay_ms_min,
            delay_ms_max,
            lost_percent,
        } = *self
            .weather_overrides
            .last()
            .map_or(&self.weather, |(_, weather)| weather);
        let mut delay =
            DELAY_MIN + Duration::from_millis(self.random.in_range(delay_ms_min..delay_ms_max + 1));

        // A message is lost at most three times in a row.
        let mut wait = RETRANSMISSION_TIMEOUT;
        while self.random.chance_percent(lost_percent) && wait < 8 * RETRANSMISSION_TIMEOUT {
            delay += wait;
            wait *= 2;
        }
        delay + self.faults.added_latency(link)
    }
}

impl Net {
    /// A network without hosts.
    pub(crate) fn new(trace: Arc<Trace>, random: Random, weather: Weather) -> Arc<Net> {
        Arc::new(Net {
            trace,
            state: Mutex::new(NetState {
                random,
                weather,
                weather_overrides: Vec::new(),
                processes: BTreeMap::new(),
                cut_links: BTreeMap::new(),
                frozen_hosts: BTreeMap::new(),
                heal_counts: BTreeMap::new(),
                connections: Vec::new(),
                faults: NetworkFaults::default(),
                snapshot_count: 0,
            }),
            links_restored: Notify::new(),
        })
    }

    /// The number of snapshots that leaders have begun to send.
    pub(crate) fn snapshot_count(&self) -> u64 {
        self.state.lock().snapshot_count
    }

    /// The peer URL of a node.
    pub(crate) fn peer_url(host: Host) -> String {
        format!("http://10.0.0.{}:2380", host + 1)
    }

    /// The peer URL of a node with a host name, which needs a DNS lookup.
    pub(crate) fn named_peer_url(host: Host) -> String {
        format!("http://n{host}.test:2380")
    }

    /// A resolver for one process.
    pub(crate) fn resolver(self: &Arc<Net>) -> Arc<CachingResolver> {
        let net = self.clone();
        CachingResolver::new(move |name| net.clone().look_up(name).boxed())
    }

    async fn look_up(self: Arc<Net>, name: String) -> io::Result<Vec<SocketAddr>> {
        let behavior = self.state.lock().faults.dns;
        match behavior {
            DnsBehavior::Healthy => sleep(DELAY_MIN).await,
            DnsBehavior::Slow => sleep(LOOKUP_TIMEOUT).await,
            DnsBehavior::Failing => return Err(io::Error::other("the name server has failed")),
        }

        // The only digits in a name such as `n2.test` are the number of the host.
        let host: Option<u8> = name
            .trim_matches(|c: char| !c.is_ascii_digit())
            .parse()
            .ok();
        let host = host.ok_or_else(|| io::Error::other("there is no such name"))?;
        Ok(vec![SocketAddr::from(([10, 0, 0, host + 1], 0))])
    }

    /// The URL of a host for clients.
    pub(crate) fn client_url(host: Host) -> String {
        format!("http://10.0.0.{}:2379", host + 1)
    }

    /// The host at an address such as `10.0.0.1:2380`, which is host 0.
    fn parse_host(authority: &str) -> Option<Host> {
        let number: usize = authority
            .strip_prefix("10.0.0.")?
            .split(':')
            .next()?
            .parse()
            .ok()?;
        number.checked_sub(1)
    }

    /// Changes the weather until [`Net::end_weather_override`] is called with the returned ID.
    pub(crate) fn override_weather(&self, weather: Weather) -> u64 {
        let mut state = self.state.lock();
        let override_id = state
            .weather_overrides
            .last()
            .map_or(0, |(last, _)| last + 1);
        state.weather_overrides.push((override_id, weather));
        override_id
    }

    /// Ends one [`Net::override_weather`]. Others continue.
    pub(crate) fn end_weather_override(&self, override_id: u64) {
        self.state
            .lock()
            .weather_overrides
            .retain(|(id, _)| *id != override_id);
    }

    /// Connects a process to the network.
    pub(crate) fn attach(&self, process: Process, ports: Ports) {
        let previous = self
            .state
            .lock()
            .processes
            .insert(process.host, (process.boot_number, ports));
        assert!(previous.is_none(), "a host runs only one process");
    }

    /// Disconnects a process. If `closes_connections`, its kernel still runs and closes the
    /// connections. Otherwise they time out.
    pub(crate) fn detach(self: &Arc<Net>, process: Process, closes_connections: bool) {
        {
            let mut state = self.state.lock();
            if !state.is_up(process) {
                return;
            }
            state.processes.remove(&process.host);
        }

        let delay = if closes_connections {
            Duration::ZERO
        } else {
            KEEPALIVE_TIMEOUT
        };
        self.break_connections_after(delay, move |net, connection| {
            let state = net.state.lock();
            !state.is_up(connection.from) || !state.is_up(connection.to)
        });
    }

    /// Breaks all connections of a host.
    pub(crate) fn reset_connections(&self, host: Host) {
        for connection in self.connections() {
            if connection.from.host == host || connection.to.host == host {
                connection.broken.cancel();
            }
        }
    }

    /// Breaks the connections between two hosts.
    pub(crate) fn reset_connections_between(&self, first: Host, second: Host) {
        for connection in self.connections() {
            if [(first, second), (second, first)]
                .contains(&(connection.from.host, connection.to.host))
            {
                connection.broken.cancel();
            }
        }
    }

    /// Cuts links, each in one direction. Each cut needs its own [`Net::heal`].
    pub(crate) fn cut(self: &Arc<Net>, links: &[(Host, Host)]) {
        {
            let mut state = self.state.lock();
            for link in links {
                *state.cut_links.entry(*link).or_default() += 1;
            }
        }
        self.break_silent_connections();
    }

    /// Ends a [`Net::cut`].
    pub(crate) fn heal(self: &Arc<Net>, links: &[(Host, Host)]) {
        {
            let mut state = self.state.lock();
            for link in links {
                decrement_or_remove(&mut state.cut_links, *link);
            }
            state.record_heal(links.iter().flat_map(|(from, to)| [*from, *to]));
        }
        self.links_restored.notify_waiters();
        self.break_silent_connections();
    }

    /// Cuts all links of a host.
    pub(crate) fn freeze(self: &Arc<Net>, host: Host) {
        *self.state.lock().frozen_hosts.entry(host).or_default() += 1;
        self.break_silent_connections();
    }

    /// Ends a [`Net::freeze`].
    pub(crate) fn thaw(self: &Arc<Net>, host: Host) {
        {
            let mut state = self.state.lock();
            decrement_or_remove(&mut state.frozen_hosts, host);
            state.record_heal([host]);
        }
        self.links_restored.notify_waiters();
        self.break_silent_connections();
    }

    /// Gives a link a fault, until [`Net::clear_faults`].
    pub(crate) fn set_link_fault(self: &Arc<Net>, link: Link, fault: LinkFault) {
        self.state.lock().faults.links.insert(link, fault);
        self.break_blocked_connections(link);
    }

    /// Changes how name servers answer, until [`Net::clear_faults`].
    pub(crate) fn set_dns_behavior(&self, behavior: DnsBehavior) {
        self.state.lock().faults.dns = behavior;
    }

    /// Ends all link faults and DNS faults.
    pub(crate) fn clear_faults(&self) {
        self.state.lock().faults = NetworkFaults::default();
        self.links_restored.notify_waiters();
    }

    fn break_blocked_connections(self: &Arc<Net>, link: Link) {
        self.break_connections_after(KEEPALIVE_TIMEOUT, move |net, connection| {
            connection.is_blocked(&net.state.lock().faults, link)
        });
    }

    /// Delays a message of `bytes` according to the faults of its link: first for as long as the
    /// connection is blocked, and then for the time that a low bandwidth needs to send it.
    async fn wait_for_link_faults(
        self: &Arc<Net>,
        connection: &Connection,
        link: Link,
        bytes: usize,
    ) {
        let is_dropped = self.state.lock().faults.should_drop(link, bytes);
        if is_dropped {
            *connection.blocked_link.lock() = Some(link);
            self.break_blocked_connections(link);
        }
        while connection.is_blocked(&self.state.lock().faults, link) {
            self.links_restored.notified().await;
        }

        for sent_bytes in (0..bytes).step_by(SEND_CHUNK_BYTES) {
            let sent_at = self
                .state
                .lock()
                .faults
                .enqueue(link, SEND_CHUNK_BYTES.min(bytes - sent_bytes));
            let Some(sent_at) = sent_at else { return };
            sleep_until(sent_at).await;
        }
    }

    fn connections(&self) -> Vec<Arc<Connection>> {
        let mut state = self.state.lock();
        state
            .connections
            .retain(|connection| connection.strong_count() > 0);
        state.connections.iter().filter_map(Weak::upgrade).collect()
    }

    /// Breaks the connections whose links stay cut until [`KEEPALIVE_TIMEOUT`] is over. A heal at
    /// either host may have let data pass, so it cancels the timeout, and `heal` and `thaw` start a
    /// new one.
    fn break_silent_connections(self: &Arc<Net>) {
        let heal_counts = self.state.lock().heal_counts.clone();
        self.break_connections_after(KEEPALIVE_TIMEOUT, move |net, connection| {
            let from = connection.from.host;
            let to = connection.to.host;
            let state = net.state.lock();
            let is_unchanged = |host| state.heal_counts.get(host) == heal_counts.get(host);
            is_unchanged(&from)
                && is_unchanged(&to)
                && (state.is_cut(from, to) || state.is_cut(to, from))
        });
    }

    /// Breaks the connections for which `is_lost` holds both now and after the delay.
    fn break_connections_after(
        self: &Arc<Net>,
        delay: Duration,
        is_lost: impl Fn(&Net, &Connection) -> bool + Send + 'static,
    ) {
        let net = self.clone();
        let lost: Vec<_> = self
            .connections()
            .into_iter()
            .filter(|connection| is_lost(&net, connection))
            .collect();

        tokio::spawn(async move {
            sleep(delay).await;
            for connection in lost {
                if is_lost(&net, &connection) {
                    connection.broken.cancel();
                }
            }
        });
    }

    /// Waits while a link is cut.
    async fn wait_while_cut(&self, from: Host, to: Host) {
        while self.state.lock().is_cut(from, to) {
            self.links_restored.notified().await;
        }
    }

    /// Waits for the random latency of one message, and then while the link is cut.
    async fn wait_for_latency(&self, from: Host, to: Host) {
        let delay = self.state.lock().draw_delay((from, to));
        sleep(delay).await;
        self.wait_while_cut(from, to).await;
    }

    async fn connect(&self, from: Process, route: &Route) -> io::Result<Arc<Connection>> {
        let to = route.resolve_host().await?;
        let handshake = async {
            while self.state.lock().faults.is_firewalled((from.host, to)) {
                self.links_restored.notified().await;
            }
            self.wait_for_latency(from.host, to).await;
            self.wait_for_latency(to, from.host).await;
        };
        if timeout(route.connect_timeout, handshake).await.is_err() {
            return Err(io::ErrorKind::TimedOut.into());
        }

        let mut state = self.state.lock();
        if !state.is_up(from) {
            return Err(io::Error::other("this process has ended"));
        }
        let boot_number = state
            .processes
            .get(&to)
            .map(|(boot_number, _)| *boot_number)
            .ok_or(io::ErrorKind::ConnectionRefused)?;

        let connection = Arc::new(Connection {
            from,
            to: Process {
                host: to,
                boot_number,
            },
            broken: CancellationToken::new(),
            blocked_link: Mutex::default(),
        });
        state.connections.push(Arc::downgrade(&connection));
        Ok(connection)
    }

    /// Transfers a request over a connection, and returns the response.
    async fn exchange(
        self: Arc<Net>,
        connection: Arc<Connection>,
        port_kind: PortKind,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let source = connection.from.host;
        let target = connection.to.host;
        self.wait_for_latency(source, target).await;
        // The size of the HTTP headers is not simulated.
        let head_bytes = 0;
        self.wait_for_link_faults(&connection, (source, target), head_bytes)
            .await;

        let ports = {
            let state = self.state.lock();
            let are_both_up = state.is_up(connection.from) && state.is_up(connection.to);
            state
                .processes
                .get(&target)
                .filter(|_| are_both_up)
                .map(|(_, ports)| ports.clone())
        };
        let Some(Ports {
            mut peers,
            mut clients,
        }) = ports
        else {
            // The caller notices when the connection breaks.
            return std::future::pending().await;
        };

        let request = request.map(|body| {
            self.clone()
                .transfer_body(connection.clone(), (source, target), body)
        });
        self.trace.record(&[
            source as u64,
            target as u64,
            u64::from(crc32c::crc32c(request.uri().path().as_bytes())),
        ]);
        if request.uri().path().ends_with("/InstallSnapshot") {
            self.state.lock().snapshot_count += 1;
        }

        // A separate task, because a caller that stops waiting does not always cancel the request.
        let handler = tokio::spawn(match port_kind {
            PortKind::Peers => peers.call(request).boxed(),
            PortKind::Clients => clients.call(request).boxed(),
        });
        let response = match handler.await {
            Ok(Ok(response)) => response,
            Ok(Err(never)) => match never {},
            Err(_) => return Err(connection_lost_error()),
        };

        self.wait_for_latency(target, source).await;
        self.wait_for_link_faults(&connection, (target, source), head_bytes)
            .await;
        self.trace.record(&[
            target as u64,
            source as u64,
            u64::from(response.status().as_u16()),
        ]);
        Ok(response.map(|body| self.transfer_body(connection, (target, source), Body::new(body))))
    }

    /// A body as it arrives at the other end.
    fn transfer_body(self: Arc<Net>, connection: Arc<Connection>, link: Link, body: Body) -> Body {
        let transfer = BodyTransfer {
            net: self,
            connection,
            link,
            body: Some(body),
            in_flight: VecDeque::new(),
            last_arrival: Instant::now(),
            is_first_frame: true,
        };
        let frames = stream::unfold(transfer, |mut transfer| async move {
            let frame = transfer.next_frame().await?;
            Some((frame, transfer))
        });
        Body::new(StreamBody::new(frames))
    }

    /// The function with which `process` opens connections.
    pub(crate) fn dial(self: &Arc<Net>, process: Process, resolver: Arc<CachingResolver>) -> Dial {
        let net = self.clone();
        Arc::new(move |endpoint, _| {
            let route = Route {
                address: endpoint.uri().host().unwrap_or_default().to_owned(),
                resolver: Some(resolver.clone()),
                connect_timeout: endpoint.get_connect_timeout().unwrap_or(CONNECT_TIMEOUT),
            };
            net.transport(process, route, PortKind::Peers)
        })
    }

    /// Connects a client to a node.
    pub(crate) fn client(self: &Arc<Net>, client: Host, node: Host) -> Transport {
        let process = Process {
            host: client,
            boot_number: 0,
        };
        self.client_in_process(process, &format!("10.0.0.{}", node + 1))
    }

    /// Connects a client inside a node's process to the node at an address.
    pub(crate) fn client_in_process(self: &Arc<Net>, process: Process, address: &str) -> Transport {
        let route = Route {
            address: address.to_owned(),
            resolver: None,
            connect_timeout: CONNECT_TIMEOUT,
        };
        self.transport(process, route, PortKind::Clients)
    }

    /// A service that sends requests along `route`. It connects for the first request, and again
    /// after the connection has broken.
    fn transport(self: &Arc<Net>, from: Process, route: Route, port_kind: PortKind) -> Transport {
        let route = Arc::new(route);
        let net = self.clone();
        let connection_slot: Arc<Mutex<Option<Arc<Connection>>>> = Arc::default();

        BoxCloneSyncService::new(service_fn(move |request: Request<Body>| {
            let net = net.clone();
            let connection_slot = connection_slot.clone();
            let route = route.clone();
            async move {
                let existing = connection_slot
                    .lock()
                    .clone()
                    .filter(|connection| !connection.broken.is_cancelled());
                let connection = match existing {
                    Some(connection) => connection,
                    None => {
                        let connected = net.connect(from, &route).await;
                        let connection = connected
                            .map_err(|error| TransportError(ConnectError(error.into()).into()))?;
                        *connection_slot.lock() = Some(connection.clone());
                        connection
                    }
                };

                let broken = connection.broken.clone();
                tokio::select! {
                    biased;
                    response = net.exchange(connection, port_kind, request) => response.map_err(|status| TransportError(status.into())),
                    () = broken.cancelled() => Err(TransportError(connection_lost_error().into())),
                }
            }
        }))
    }
}

/// How a connection is opened.
struct Route {
    /// An IP address or a name.
    address: String,
    /// `None` for clients, which only use IP addresses.
    resolver: Option<Arc<CachingResolver>>,
    connect_timeout: Duration,
}

impl Route {
    async fn resolve_host(&self) -> io::Result<Host> {
        let host = match &self.resolver {
            Some(resolver) if self.address.ends_with(".test") => {
                let addresses = resolver.clone().resolve(self.address.clone()).await;
                Net::parse_host(&addresses?[0].to_string())
            }
            _ => Net::parse_host(&self.address),
        };
        // An unknown address leads to a client's host, where nothing listens, so it is refused.
        Ok(host.unwrap_or(FIRST_CLIENT_HOST))
    }
}

/// Transfers a body frame by frame.
struct BodyTransfer {
    net: Arc<Net>,
    connection: Arc<Connection>,
    link: Link,
    /// The sender's body. `None` once it has ended, or the connection has broken.
    body: Option<Body>,
    /// The frames in transit, each with the time at which it is due.
    in_flight: VecDeque<(Instant, Result<Frame<Bytes>, Status>)>,
    /// When the latest frame is due. Later frames must not overtake it.
    last_arrival: Instant,
    /// Whether no frame has been sent yet. The first frame arrives together with the HTTP headers.
    is_first_frame: bool,
}

impl BodyTransfer {
    /// Reads frames from the sender until the oldest frame in transit is due, and returns that one.
    async fn next_frame(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        let broken = self.connection.broken.clone();
        loop {
            let due = self.in_flight.front().map(|(due, _)| *due);
            if self.body.is_none() && due.is_none() {
                return None;
            }

            tokio::select! {
                biased;
                frame = read_frame(&mut self.body), if self.in_flight.len() < WINDOW_FRAMES && self.body.is_some() => {
                    match frame {
                        Some(frame) => self.schedule_arrival(frame),
                        None => self.body = None,
                    }
                }
                () = sleep_until(due.unwrap_or(self.last_arrival)), if due.is_some() => {
                    return self.deliver().await;
                }
                () = broken.cancelled() => return self.abort(),
            }
        }
    }

    fn schedule_arrival(&mut self, frame: Result<Frame<Bytes>, Status>) {
        let is_first_frame = std::mem::take(&mut self.is_first_frame);
        // The end of a body arrives together with its last frame.
        let is_end = !matches!(&frame, Ok(frame) if frame.is_data());
        let delay = if is_first_frame || is_end {
            Duration::ZERO
        } else {
            self.net.state.lock().draw_delay(self.link)
        };

        self.last_arrival = self.last_arrival.max(Instant::now() + delay);
        self.in_flight.push_back((self.last_arrival, frame));
    }

    /// Returns the oldest frame in transit once it has passed the link, or an error if the
    /// connection breaks first.
    async fn deliver(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        let (from, to) = self.link;
        let broken = self.connection.broken.clone();
        let frame = self
            .in_flight
            .front()
            .and_then(|(_, frame)| frame.as_ref().ok());
        let bytes = frame.and_then(Frame::data_ref).map_or(0, Bytes::len);

        let net = self.net.clone();
        let connection = self.connection.clone();
        let transmission = async {
            net.wait_for_link_faults(&connection, (from, to), bytes)
                .await;
            net.wait_while_cut(from, to).await;
        };
        tokio::select! {
            biased;
            () = broken.cancelled() => return self.abort(),
            () = transmission => {}
        }

        let are_both_up = {
            let state = self.net.state.lock();
            state.is_up(self.connection.from) && state.is_up(self.connection.to)
        };
        if !are_both_up {
            broken.cancelled().await;
            return self.abort();
        }

        let (_, frame) = self.in_flight.pop_front()?;
        if let Ok(frame) = &frame {
            let checksum = frame.data_ref().map_or(0, |data| crc32c::crc32c(data));
            self.net
                .trace
                .record(&[from as u64, to as u64, u64::from(checksum)]);
        }
        Some(frame)
    }

    fn abort(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        self.body = None;
        self.in_flight = VecDeque::new();
        Some(Err(connection_lost_error()))
    }
}

async fn read_frame(body: &mut Option<Body>) -> Option<Result<Frame<Bytes>, Status>> {
    match body {
        Some(body) => body.frame().await,
        None => None,
    }
}

fn connection_lost_error() -> Status {
    Status::unavailable("the connection broke")
}

fn decrement_or_remove<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K) {
    if let Some(count) = counts.get_mut(&key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(&key);
        }
    }
}
