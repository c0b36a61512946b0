//! Connections between nodes that a test can cut.

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker, ready},
};

use hyper_util::rt::TokioIo;
use kv_node::{Dial, http2_transport};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tonic::transport::Endpoint;

use super::{Machine, wait_until};

/// What happens to the data, in both directions, on the connections that one node has opened to
/// another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkState {
    Open,
    /// Data is held back, as in a network partition.
    Stalled,
    /// The connection breaks.
    Broken,
}

/// Returns the state of a link from two peer ports: first that of the node that opened the
/// connection, then that of the node that accepted it.
type LinkRule = Box<dyn Fn(u16, u16) -> LinkState + Send>;

/// The connections of all nodes to their peers. A node is identified by its peer port.
#[derive(Clone)]
pub(crate) struct TestNetwork(Arc<Mutex<NetworkState>>);

struct NetworkState {
    rule: LinkRule,
    /// The tasks that use connections. They are woken when the rule is replaced.
    wakers: Vec<Waker>,
    /// The total bytes sent to each node, by its peer port.
    sent_bytes: BTreeMap<u16, usize>,
    /// Applies until the rule is replaced.
    send_limit: Option<SendLimit>,
    /// The bytes sent over each open connection, by the peer port that it leads to.
    connection_counters: BTreeMap<u16, Vec<Weak<AtomicUsize>>>,
}

/// Stalls the links to a node once more than `bytes` have been sent to it.
#[derive(Clone, Copy)]
struct SendLimit {
    peer_port: u16,
    bytes: usize,
}

impl Default for TestNetwork {
    fn default() -> TestNetwork {
        let state = NetworkState {
            rule: Box::new(|_, _| LinkState::Open),
            wakers: Vec::new(),
            sent_bytes: BTreeMap::new(),
            send_limit: None,
            connection_counters: BTreeMap::new(),
        };
        TestNetwork(Arc::new(Mutex::new(state)))
    }
}

impl TestNetwork {
    /// Replaces the rule for all connections.
    pub(crate) fn set_rule(&self, rule: impl Fn(u16, u16) -> LinkState + Send + 'static) {
        let mut state = self.0.lock().unwrap();
        state.rule = Box::new(rule);
        state.send_limit = None;
        state.wakers.drain(..).for_each(Waker::wake);
    }

    /// Cuts off the node with this peer port from all others, and heals all other connections.
    pub(crate) fn isolate(&self, port: u16) {
        self.set_rule(move |from, to| {
            if port == from || port == to {
                LinkState::Stalled
            } else {
                LinkState::Open
            }
        });
    }

    /// Holds back what is sent to a node after this many bytes, until the rule is replaced.
    pub(crate) fn stall_after(&self, to: u16, bytes: usize) {
        self.0.lock().unwrap().send_limit = Some(SendLimit {
            peer_port: to,
            bytes,
        });
    }

    pub(crate) fn heal(&self) {
        self.set_rule(|_, _| LinkState::Open);
    }

    /// Number of bytes sent to a node. Some may not have arrived.
    pub(crate) fn sent_bytes(&self, to: u16) -> usize {
        self.0
            .lock()
            .unwrap()
            .sent_bytes
            .get(&to)
            .copied()
            .unwrap_or(0)
    }

    /// Waits until the connections that have sent more than `bytes` to a node are closed.
    ///
    /// The threshold excludes connections that were opened on a stalled link. Those may never
    /// close, because unlike a real socket they cannot even buffer their first bytes.
    pub(crate) async fn wait_until_closed(&self, to: u16, bytes: usize) {
        let counters = self
            .0
            .lock()
            .unwrap()
            .connection_counters
            .remove(&to)
            .unwrap_or_default();
        wait_until("the connections are closed", || {
            let mut open_connections = counters.iter().filter_map(Weak::upgrade);
            open_connections.all(|sent| sent.load(Ordering::Relaxed) <= bytes)
        })
        .await;
    }

    /// Returns the state of a link, and registers the task to be woken when the rule is replaced.
    fn link_state(&self, from: u16, to: u16, context: &mut Context<'_>) -> LinkState {
        let mut state = self.0.lock().unwrap();
        let is_over_limit = state.send_limit.is_some_and(|limit| {
            let sent_bytes = state.sent_bytes.get(&to).copied().unwrap_or(0);
            limit.peer_port == to && sent_bytes > limit.bytes
        });
        let link_state = if is_over_limit {
            LinkState::Stalled
        } else {
            (state.rule)(from, to)
        };

        // Register the task even if the link is open. It may later wait for data that never
        // arrives, and must notice if the link breaks meanwhile.
        let waker = context.waker();
        if !state
            .wakers
            .iter()
            .any(|registered| registered.will_wake(waker))
        {
            state.wakers.push(waker.clone());
        }
        link_state
    }

    /// Returns the function with which the node at peer port `from` connects to its peers through
    /// this network.
    pub(super) fn dial(&self, from: u16) -> Dial {
        let network = self.clone();
        Arc::new(move |endpoint: Endpoint, _| {
            let to = endpoint.uri().port_u16().unwrap();
            let network = network.clone();
            http2_transport(
                endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
                    let network = network.clone();
                    async move {
                        let stream = TcpStream::connect(("127.0.0.1", to)).await?;
                        stream.set_nodelay(true)?;

                        let sent_bytes = Arc::default();
                        let mut state = network.0.lock().unwrap();
                        state
                            .connection_counters
                            .entry(to)
                            .or_default()
                            .push(Arc::downgrade(&sent_bytes));
                        drop(state);

                        Ok::<_, io::Error>(TokioIo::new(Connection {
                            stream,
                            network,
                            from,
                            to,
                            sent_bytes,
                        }))
                    }
                })),
            )
        })
    }
}

/// A connection through the test network.
struct Connection {
    stream: TcpStream,
    network: TestNetwork,
    from: u16,
    to: u16,
    /// The network has only a weak reference to this counter, and learns from it when the
    /// connection has been dropped.
    sent_bytes: Arc<AtomicUsize>,
}

impl Connection {
    /// Returns the socket once the link is open, or an error if the link is broken.
    fn poll_stream(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Pin<&mut TcpStream>>> {
        let connection = self.get_mut();
        match connection
            .network
            .link_state(connection.from, connection.to, context)
        {
            LinkState::Open => Poll::Ready(Ok(Pin::new(&mut connection.stream))),
            LinkState::Stalled => Poll::Pending,
            LinkState::Broken => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_stream(context))?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let sent = ready!(ready!(self.as_mut().poll_stream(context))?.poll_write(context, bytes))?;
        self.sent_bytes.fetch_add(sent, Ordering::Relaxed);
        let mut state = self.network.0.lock().unwrap();
        *state.sent_bytes.entry(self.to).or_default() += sent;
        Poll::Ready(Ok(sent))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_stream(context))?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

pub(crate) fn peer_port(machine: &Machine) -> u16 {
    let (_host, port) = machine.peer_address.rsplit_once(':').unwrap();
    port.parse().unwrap()
}
