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
use kv_node::internals::{Dial, http2_transport};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tonic::transport::Endpoint;

use super::{Machine, until};

/// What happens to data that two nodes exchange over the connections of the first one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Passage {
    Open,
    /// Data is held back, as in a network partition.
    Still,
    /// The connection breaks.
    Broken,
}

/// Decides by two peer ports: that of the node that connected, and that of the other node.
type Rule = Box<dyn Fn(u16, u16) -> Passage + Send>;

/// The connections of all nodes to their peers.
#[derive(Clone)]
pub(crate) struct Switches(Arc<Mutex<Board>>);

struct Board {
    rule: Rule,
    waiting: Vec<Waker>,
    /// By the peer port of the receiver.
    sent_bytes: BTreeMap<u16, usize>,
    /// Until the rule is replaced, nothing more reaches this peer port once it has been sent so
    /// many bytes.
    allowance: Option<(u16, usize)>,
    /// The bytes sent over each open connection, by the peer port that it leads to.
    lines: BTreeMap<u16, Vec<Weak<AtomicUsize>>>,
}

impl Default for Switches {
    fn default() -> Switches {
        let board = Board {
            rule: Box::new(|_, _| Passage::Open),
            waiting: Vec::new(),
            sent_bytes: BTreeMap::new(),
            allowance: None,
            lines: BTreeMap::new(),
        };
        Switches(Arc::new(Mutex::new(board)))
    }
}

impl Switches {
    /// Replaces the rule for all connections.
    pub(crate) fn set(&self, rule: impl Fn(u16, u16) -> Passage + Send + 'static) {
        let mut board = self.0.lock().unwrap();
        board.rule = Box::new(rule);
        board.allowance = None;
        board.waiting.drain(..).for_each(Waker::wake);
    }

    /// Cuts off a node from all others, and heals all other connections.
    pub(crate) fn cut_off(&self, node: u16) {
        self.set(move |from, to| {
            if node == from || node == to {
                Passage::Still
            } else {
                Passage::Open
            }
        });
    }

    /// Holds back what is sent to a node after this many bytes, until the rule is replaced.
    pub(crate) fn hold_after(&self, to: u16, bytes: usize) {
        self.0.lock().unwrap().allowance = Some((to, bytes));
    }

    pub(crate) fn heal(&self) {
        self.set(|_, _| Passage::Open);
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
    /// A connection that opens while data is held back may never close: unlike a socket, it cannot
    /// even buffer its first bytes.
    pub(crate) async fn until_closed(&self, to: u16, bytes: usize) {
        let lines = self.0.lock().unwrap().lines.remove(&to).unwrap_or_default();
        until("the connections are closed", || {
            let mut open = lines.iter().filter_map(Weak::upgrade);
            open.all(|sent| sent.load(Ordering::Relaxed) <= bytes)
        })
        .await;
    }

    fn passage(&self, from: u16, to: u16, context: &mut Context<'_>) -> Passage {
        let mut board = self.0.lock().unwrap();
        let is_spent = |(port, bytes)| port == to && board.sent_bytes.get(&to) > Some(&bytes);
        let passage = if board.allowance.is_some_and(is_spent) {
            Passage::Still
        } else {
            (board.rule)(from, to)
        };
        // Also register tasks that only wait for the other side, which may never respond.
        let waker = context.waker();
        if !board.waiting.iter().any(|known| known.will_wake(waker)) {
            board.waiting.push(waker.clone());
        }
        passage
    }

    /// Connects a node to its peers through the switches.
    pub(super) fn dial(&self, from: u16) -> Dial {
        let switches = self.clone();
        Arc::new(move |endpoint: Endpoint, _| {
            let to = endpoint.uri().port_u16().unwrap();
            let switches = switches.clone();
            http2_transport(
                endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
                    let switches = switches.clone();
                    async move {
                        let stream = TcpStream::connect(("127.0.0.1", to)).await?;
                        stream.set_nodelay(true)?;
                        let sent_bytes = Arc::default();
                        let mut board = switches.0.lock().unwrap();
                        board
                            .lines
                            .entry(to)
                            .or_default()
                            .push(Arc::downgrade(&sent_bytes));
                        drop(board);
                        Ok::<_, io::Error>(TokioIo::new(Line {
                            stream,
                            switches,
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

/// A connection through the switches.
struct Line {
    stream: TcpStream,
    switches: Switches,
    from: u16,
    to: u16,
    /// The only lasting reference, so it also shows that the connection is open.
    sent_bytes: Arc<AtomicUsize>,
}

impl Line {
    fn open(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Pin<&mut TcpStream>>> {
        let line = self.get_mut();
        match line.switches.passage(line.from, line.to, context) {
            Passage::Open => Poll::Ready(Ok(Pin::new(&mut line.stream))),
            Passage::Still => Poll::Pending,
            Passage::Broken => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
        }
    }
}

impl AsyncRead for Line {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.open(context))?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Line {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let sent = ready!(ready!(self.as_mut().open(context))?.poll_write(context, bytes))?;
        self.sent_bytes.fetch_add(sent, Ordering::Relaxed);
        let mut board = self.switches.0.lock().unwrap();
        *board.sent_bytes.entry(self.to).or_default() += sent;
        Poll::Ready(Ok(sent))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.open(context))?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

pub(crate) fn port(machine: &Machine) -> u16 {
    machine.peer.rsplit_once(':').unwrap().1.parse().unwrap()
}
