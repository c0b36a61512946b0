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
use kv_node::{
    ClientPort, PeerPort,
    internals::{CachingResolver, Dial, Port, Transport, TransportError},
};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::{ConnectError, Status, body::Body};
use tower::{Service, service_fn, util::BoxCloneSyncService};

use crate::{
    flaws::{Flaw, Flaws, Link, Lookups},
    random::Random,
    trace::Trace,
};

/// The timeout for connecting, unless the caller has its own.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A connection without a sign of life breaks after this time, as with the probes on the real
/// network.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// Time until a lost packet is sent again. It doubles with each further loss.
const RETRANSMISSION: Duration = Duration::from_millis(200);
/// The minimum delay of a message.
const DELAY_MIN: Duration = Duration::from_micros(50);
/// Bytes that a connection sends on a low-bandwidth link before the others get their turns.
const TURN_BYTES: usize = 4 << 10;
/// The time that a slow lookup takes.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of frames of a stream in transit.
const WINDOW_FRAMES: usize = 64;

/// The number of a host. Nodes count from 0, clients from [`CLIENTS`].
pub(crate) type Host = usize;
/// The number of the first client.
pub(crate) const CLIENTS: Host = 1000;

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
    /// The number of the start.
    pub boot: u64,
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
enum To {
    Peers,
    Clients,
}

/// The network of a run.
pub(crate) struct Net {
    trace: Arc<Trace>,
    state: Mutex<NetState>,
    /// Notified when links are restored.
    changed: Notify,
}

struct NetState {
    random: Random,
    weather: Weather,
    /// Faults that change the weather, in the order in which they began. The last one applies.
    storms: Vec<(u64, Weather)>,
    up: BTreeMap<Host, (u64, Ports)>,
    /// The number of faults that cut the link from one host to another.
    cut: BTreeMap<(Host, Host), u32>,
    /// The number of faults that freeze a host.
    still: BTreeMap<Host, u32>,
    /// How many faults that isolated a host have ended.
    freed: BTreeMap<Host, u64>,
    connections: Vec<Weak<Connection>>,
    flaws: Flaws,
    /// The number of snapshots that leaders have begun to send.
    snapshots: u64,
}

/// An open connection.
struct Connection {
    from: Process,
    to: Process,
    broken: CancellationToken,
    /// The direction in which it is stuck behind a message that the link drops.
    clogged: Mutex<Option<Link>>,
}

impl Connection {
    fn opened(&self) -> Link {
        (self.from.host, self.to.host)
    }

    /// Whether a flaw blocks this connection in one direction.
    fn is_blocked(&self, flaws: &Flaws, link: Link) -> bool {
        flaws.is_closed(self.opened())
            || (*self.clogged.lock() == Some(link) && flaws.drops(link, usize::MAX))
    }
}

impl NetState {
    fn is_cut(&self, from: Host, to: Host) -> bool {
        let is_still = |host| self.still.contains_key(&host);
        self.cut.contains_key(&(from, to)) || is_still(from) || is_still(to)
    }

    fn free(&mut self, hosts: impl IntoIterator<Item = Host>) {
        for host in hosts {
            *self.freed.entry(host).or_default() += 1;
        }
    }

    fn is_up(&self, process: Process) -> bool {
        process.host >= CLIENTS
            || self
                .up
                .get(&process.host)
                .is_some_and(|(boot, _)| *boot == process.boot)
    }

    fn delay(&mut self, link: Link) -> Duration {
        let Weather {
            delay_ms_min,
            delay_ms_max,
            lost_percent,
        } = *self.storms.last().map_or(&self.weather, |(_, storm)| storm);
        let mut delay =
            DELAY_MIN + Duration::from_millis(self.random.among(delay_ms_min..delay_ms_max + 1));
        let mut wait = RETRANSMISSION;
        while self.random.percent(lost_percent) && wait < 8 * RETRANSMISSION {
            delay += wait;
            wait *= 2;
        }
        delay + self.flaws.delay(link)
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
                storms: Vec::new(),
                up: BTreeMap::new(),
                cut: BTreeMap::new(),
                still: BTreeMap::new(),
                freed: BTreeMap::new(),
                connections: Vec::new(),
                flaws: Flaws::default(),
                snapshots: 0,
            }),
            changed: Notify::new(),
        })
    }

    /// The number of snapshots that leaders have begun to send.
    pub(crate) fn snapshots(&self) -> u64 {
        self.state.lock().snapshots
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
    pub(crate) fn names(self: &Arc<Net>) -> Arc<CachingResolver> {
        let net = self.clone();
        CachingResolver::new(move |name| net.clone().look_up(name).boxed())
    }

    async fn look_up(self: Arc<Net>, name: String) -> io::Result<Vec<SocketAddr>> {
        let lookups = self.state.lock().flaws.lookups;
        match lookups {
            Lookups::Healthy => sleep(DELAY_MIN).await,
            Lookups::Slow => sleep(LOOKUP_TIMEOUT).await,
            Lookups::Failing => return Err(io::Error::other("the name server has failed")),
        }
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

    fn host_of(authority: &str) -> Option<Host> {
        let number: usize = authority
            .strip_prefix("10.0.0.")?
            .split(':')
            .next()?
            .parse()
            .ok()?;
        number.checked_sub(1)
    }

    /// Changes the weather until [`Net::calm`] is called with the returned number.
    pub(crate) fn storm(&self, weather: Weather) -> u64 {
        let mut state = self.state.lock();
        let number = state.storms.last().map_or(0, |(last, _)| last + 1);
        state.storms.push((number, weather));
        number
    }

    /// Ends one [`Net::storm`]. Others continue.
    pub(crate) fn calm(&self, number: u64) {
        self.state
            .lock()
            .storms
            .retain(|(storm, _)| *storm != number);
    }

    /// Connects a process to the network.
    pub(crate) fn attach(&self, process: Process, ports: Ports) {
        let before = self
            .state
            .lock()
            .up
            .insert(process.host, (process.boot, ports));
        assert!(before.is_none(), "a host runs only one process");
    }

    /// Disconnects a process. If `closes_connections`, its kernel still runs and closes the
    /// connections. Otherwise they time out.
    pub(crate) fn detach(self: &Arc<Net>, process: Process, closes_connections: bool) {
        {
            let mut state = self.state.lock();
            if !state.is_up(process) {
                return;
            }
            state.up.remove(&process.host);
        }
        let after = if closes_connections {
            Duration::ZERO
        } else {
            KEEPALIVE
        };
        self.break_later(after, move |net, connection| {
            let state = net.state.lock();
            !state.is_up(connection.from) || !state.is_up(connection.to)
        });
    }

    /// Breaks all connections of a host.
    pub(crate) fn reset(&self, host: Host) {
        for connection in self.connections() {
            if connection.from.host == host || connection.to.host == host {
                connection.broken.cancel();
            }
        }
    }

    /// Breaks the connections between two hosts.
    pub(crate) fn reset_between(&self, one: Host, other: Host) {
        for connection in self.connections() {
            if [(one, other), (other, one)].contains(&(connection.from.host, connection.to.host)) {
                connection.broken.cancel();
            }
        }
    }

    /// Cuts links, each in one direction. Each cut needs its own [`Net::heal`].
    pub(crate) fn cut(self: &Arc<Net>, links: &[(Host, Host)]) {
        {
            let mut state = self.state.lock();
            for link in links {
                *state.cut.entry(*link).or_default() += 1;
            }
        }
        self.break_silent();
    }

    /// Ends a [`Net::cut`].
    pub(crate) fn heal(self: &Arc<Net>, links: &[(Host, Host)]) {
        {
            let mut state = self.state.lock();
            for link in links {
                decrement(&mut state.cut, *link);
            }
            state.free(links.iter().flat_map(|(from, to)| [*from, *to]));
        }
        self.changed.notify_waiters();
        self.break_silent();
    }

    /// Cuts all links of a host.
    pub(crate) fn freeze(self: &Arc<Net>, host: Host) {
        *self.state.lock().still.entry(host).or_default() += 1;
        self.break_silent();
    }

    /// Ends a [`Net::freeze`].
    pub(crate) fn thaw(self: &Arc<Net>, host: Host) {
        {
            let mut state = self.state.lock();
            decrement(&mut state.still, host);
            state.free([host]);
        }
        self.changed.notify_waiters();
        self.break_silent();
    }

    /// Gives a link a flaw, until [`Net::repair`].
    pub(crate) fn impair(self: &Arc<Net>, link: Link, flaw: Flaw) {
        self.state.lock().flaws.links.insert(link, flaw);
        self.break_blocked(link);
    }

    /// Changes how name servers answer, until [`Net::repair`].
    pub(crate) fn set_lookups(&self, lookups: Lookups) {
        self.state.lock().flaws.lookups = lookups;
    }

    /// Ends all flaws.
    pub(crate) fn repair(&self) {
        self.state.lock().flaws = Flaws::default();
        self.changed.notify_waiters();
    }

    fn break_blocked(self: &Arc<Net>, link: Link) {
        self.break_later(KEEPALIVE, move |net, connection| {
            connection.is_blocked(&net.state.lock().flaws, link)
        });
    }

    /// Waits until the flaws of a link have let a message of a connection pass.
    async fn transmit(self: &Arc<Net>, connection: &Connection, link: Link, bytes: usize) {
        let is_dropped = self.state.lock().flaws.drops(link, bytes);
        if is_dropped {
            *connection.clogged.lock() = Some(link);
            self.break_blocked(link);
        }
        while connection.is_blocked(&self.state.lock().flaws, link) {
            self.changed.notified().await;
        }
        for done in (0..bytes).step_by(TURN_BYTES) {
            let sent = self
                .state
                .lock()
                .flaws
                .queue(link, TURN_BYTES.min(bytes - done));
            let Some(sent) = sent else { return };
            sleep_until(sent).await;
        }
    }

    fn connections(&self) -> Vec<Arc<Connection>> {
        let mut state = self.state.lock();
        state
            .connections
            .retain(|connection| connection.strong_count() > 0);
        state.connections.iter().filter_map(Weak::upgrade).collect()
    }

    /// Breaks the connections whose links stay cut until [`KEEPALIVE`] is over.
    fn break_silent(self: &Arc<Net>) {
        let freed = self.state.lock().freed.clone();
        let is_silent = move |net: &Net, connection: &Connection| {
            let from = connection.from.host;
            let to = connection.to.host;
            let state = net.state.lock();
            let is_same = |host| state.freed.get(host) == freed.get(host);
            is_same(&from) && is_same(&to) && (state.is_cut(from, to) || state.is_cut(to, from))
        };
        self.break_later(KEEPALIVE, is_silent);
    }

    fn break_later(
        self: &Arc<Net>,
        after: Duration,
        is_lost: impl Fn(&Net, &Connection) -> bool + Send + 'static,
    ) {
        let net = self.clone();
        let lost: Vec<_> = self
            .connections()
            .into_iter()
            .filter(|one| is_lost(&net, one))
            .collect();
        tokio::spawn(async move {
            sleep(after).await;
            for connection in lost {
                if is_lost(&net, &connection) {
                    connection.broken.cancel();
                }
            }
        });
    }

    /// Waits while a link is cut.
    async fn passable(&self, from: Host, to: Host) {
        while self.state.lock().is_cut(from, to) {
            self.changed.notified().await;
        }
    }

    /// Waits for as long as a message takes.
    async fn travel(&self, from: Host, to: Host) {
        let delay = self.state.lock().delay((from, to));
        sleep(delay).await;
        self.passable(from, to).await;
    }

    async fn connect(&self, from: Process, route: &Route) -> io::Result<Arc<Connection>> {
        let to = route.host().await?;
        let there_and_back = async {
            while self.state.lock().flaws.is_closed((from.host, to)) {
                self.changed.notified().await;
            }
            self.travel(from.host, to).await;
            self.travel(to, from.host).await;
        };
        if timeout(route.connect_timeout, there_and_back)
            .await
            .is_err()
        {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let mut state = self.state.lock();
        if !state.is_up(from) {
            return Err(io::Error::other("this process has ended"));
        }
        let boot = state
            .up
            .get(&to)
            .map(|(boot, _)| *boot)
            .ok_or(io::ErrorKind::ConnectionRefused)?;
        let connection = Arc::new(Connection {
            from,
            to: Process { host: to, boot },
            broken: CancellationToken::new(),
            clogged: Mutex::default(),
        });
        state.connections.push(Arc::downgrade(&connection));
        Ok(connection)
    }

    /// Transfers a request over a connection, and returns the response.
    async fn exchange(
        self: Arc<Net>,
        connection: Arc<Connection>,
        to: To,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let here = connection.from.host;
        let there = connection.to.host;
        self.travel(here, there).await;
        self.transmit(&connection, (here, there), 0).await;
        let ports = {
            let state = self.state.lock();
            let both = state.is_up(connection.from) && state.is_up(connection.to);
            state
                .up
                .get(&there)
                .filter(|_| both)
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
                .carried(connection.clone(), (here, there), body)
        });
        self.trace.note(&[
            here as u64,
            there as u64,
            u64::from(crc32c::crc32c(request.uri().path().as_bytes())),
        ]);
        self.state.lock().snapshots +=
            u64::from(request.uri().path().ends_with("/InstallSnapshot"));
        // A separate task, because a caller that stops waiting does not always cancel the request.
        let answering = tokio::spawn(match to {
            To::Peers => peers.call(request).boxed(),
            To::Clients => clients.call(request).boxed(),
        });
        let response = match answering.await {
            Ok(Ok(response)) => response,
            Ok(Err(never)) => match never {},
            Err(_) => return Err(lost()),
        };
        self.travel(there, here).await;
        self.transmit(&connection, (there, here), 0).await;
        self.trace.note(&[
            there as u64,
            here as u64,
            u64::from(response.status().as_u16()),
        ]);
        Ok(response.map(|body| self.carried(connection, (there, here), Body::new(body))))
    }

    /// A body as it arrives at the other end.
    fn carried(
        self: Arc<Net>,
        connection: Arc<Connection>,
        link: (Host, Host),
        body: Body,
    ) -> Body {
        let carrier = Carrier {
            net: self,
            connection,
            link,
            body: Some(body),
            on_its_way: VecDeque::new(),
            last: Instant::now(),
            is_first: true,
        };
        let frames = stream::unfold(carrier, |mut carrier| async move {
            let frame = carrier.next().await?;
            Some((frame, carrier))
        });
        Body::new(StreamBody::new(frames))
    }

    /// The function with which `process` opens connections.
    pub(crate) fn dial(self: &Arc<Net>, process: Process, names: Arc<CachingResolver>) -> Dial {
        let net = self.clone();
        Arc::new(move |endpoint, _| {
            let route = Route {
                address: endpoint.uri().host().unwrap_or_default().to_owned(),
                names: Some(names.clone()),
                connect_timeout: endpoint.get_connect_timeout().unwrap_or(CONNECT_TIMEOUT),
            };
            net.transport(process, route, To::Peers)
        })
    }

    /// Connects a client to a node.
    pub(crate) fn client(self: &Arc<Net>, client: Host, node: Host) -> Transport {
        let process = Process {
            host: client,
            boot: 0,
        };
        self.client_in(process, &format!("10.0.0.{}", node + 1))
    }

    /// Connects a client inside a node's process to the node at an address.
    pub(crate) fn client_in(self: &Arc<Net>, process: Process, address: &str) -> Transport {
        let route = Route {
            address: address.to_owned(),
            names: None,
            connect_timeout: CONNECT_TIMEOUT,
        };
        self.transport(process, route, To::Clients)
    }

    fn transport(self: &Arc<Net>, from: Process, route: Route, to: To) -> Transport {
        let route = Arc::new(route);
        let net = self.clone();
        let open: Arc<Mutex<Option<Arc<Connection>>>> = Arc::default();
        BoxCloneSyncService::new(service_fn(move |request: Request<Body>| {
            let net = net.clone();
            let open = open.clone();
            let route = route.clone();
            async move {
                let known = open
                    .lock()
                    .clone()
                    .filter(|connection| !connection.broken.is_cancelled());
                let connection = match known {
                    Some(connection) => connection,
                    None => {
                        let connected = net.connect(from, &route).await;
                        let refused =
                            |error: io::Error| TransportError(ConnectError(error.into()).into());
                        let connection = connected.map_err(refused)?;
                        *open.lock() = Some(connection.clone());
                        connection
                    }
                };
                let broken = connection.broken.clone();
                tokio::select! {
                    biased;
                    answer = net.exchange(connection, to, request) => answer.map_err(|status| TransportError(status.into())),
                    () = broken.cancelled() => Err(TransportError(lost().into())),
                }
            }
        }))
    }
}

/// How a connection is opened.
struct Route {
    /// An IP address or a name.
    address: String,
    names: Option<Arc<CachingResolver>>,
    connect_timeout: Duration,
}

impl Route {
    async fn host(&self) -> io::Result<Host> {
        let host = match &self.names {
            Some(names) if self.address.ends_with(".test") => {
                let found = names.clone().resolve(self.address.clone()).await;
                Net::host_of(&found?[0].to_string())
            }
            _ => Net::host_of(&self.address),
        };
        Ok(host.unwrap_or(CLIENTS))
    }
}

/// Transfers a body frame by frame.
struct Carrier {
    net: Arc<Net>,
    connection: Arc<Connection>,
    link: (Host, Host),
    body: Option<Body>,
    on_its_way: VecDeque<(Instant, Result<Frame<Bytes>, Status>)>,
    last: Instant,
    /// The first frame arrives together with the head.
    is_first: bool,
}

impl Carrier {
    async fn next(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        let broken = self.connection.broken.clone();
        loop {
            let due = self.on_its_way.front().map(|(due, _)| *due);
            if self.body.is_none() && due.is_none() {
                return None;
            }
            tokio::select! {
                biased;
                frame = take(&mut self.body), if self.on_its_way.len() < WINDOW_FRAMES && self.body.is_some() => {
                    match frame {
                        Some(frame) => self.send(frame),
                        None => self.body = None,
                    }
                }
                () = sleep_until(due.unwrap_or(self.last)), if due.is_some() => {
                    return self.deliver().await;
                }
                () = broken.cancelled() => return self.give_up(),
            }
        }
    }

    fn send(&mut self, frame: Result<Frame<Bytes>, Status>) {
        let is_first = std::mem::take(&mut self.is_first);
        // The end of a body arrives together with its last frame.
        let is_end = !matches!(&frame, Ok(frame) if frame.is_data());
        let delay = if is_first || is_end {
            Duration::ZERO
        } else {
            self.net.state.lock().delay(self.link)
        };
        self.last = self.last.max(Instant::now() + delay);
        self.on_its_way.push_back((self.last, frame));
    }

    async fn deliver(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        let (from, to) = self.link;
        let broken = self.connection.broken.clone();
        let frame = self
            .on_its_way
            .front()
            .and_then(|(_, frame)| frame.as_ref().ok());
        let bytes = frame.and_then(Frame::data_ref).map_or(0, Bytes::len);
        let net = self.net.clone();
        let connection = self.connection.clone();
        let passed = async {
            net.transmit(&connection, (from, to), bytes).await;
            net.passable(from, to).await;
        };
        tokio::select! {
            biased;
            () = broken.cancelled() => return self.give_up(),
            () = passed => {}
        }
        let is_up = {
            let state = self.net.state.lock();
            state.is_up(self.connection.from) && state.is_up(self.connection.to)
        };
        if !is_up {
            broken.cancelled().await;
            return self.give_up();
        }
        let (_, frame) = self.on_its_way.pop_front()?;
        if let Ok(frame) = &frame {
            let data = frame.data_ref().map_or(0, |data| crc32c::crc32c(data));
            self.net
                .trace
                .note(&[from as u64, to as u64, u64::from(data)]);
        }
        Some(frame)
    }

    fn give_up(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        self.body = None;
        self.on_its_way = VecDeque::new();
        Some(Err(lost()))
    }
}

async fn take(body: &mut Option<Body>) -> Option<Result<Frame<Bytes>, Status>> {
    match body {
        Some(body) => body.frame().await,
        None => None,
    }
}

fn lost() -> Status {
    Status::unavailable("the connection broke")
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K) {
    if let Some(count) = counts.get_mut(&key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(&key);
        }
    }
}
