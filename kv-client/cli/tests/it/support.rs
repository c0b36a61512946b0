//! A gRPC server with scripted responses, behind a relay that can cut its connections.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::channel::mpsc;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_client::internals::set_connector;
use kv_client::{Client, Config};
use kv_proto::etcdserverpb::kv_server::{Kv, KvServer};
use kv_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tonic::transport::Server;
use tonic::transport::server::{Router, TcpIncoming};
use tonic::{Code, Request, Response, Status};

/// What the server does with a request, after counting it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// Responds.
    Answer,
    /// Responds with an error.
    Fail(Code, &'static str),
    /// Waits for a leader for this long, and then says that there is none.
    Unled(Duration),
    /// Never responds.
    Hang,
    /// Cuts every connection.
    Cut,
}

/// A server with a script. After the end of the script, it responds to every request.
pub(crate) struct Scripted {
    pub(crate) address: SocketAddr,
    ranges: Arc<Mutex<Vec<RangeRequest>>>,
    calls: Arc<AtomicUsize>,
    relay: Arc<Relay>,
    /// Takes the server's ends of connections in memory, which bypass the relay.
    in_memory: mpsc::UnboundedSender<DuplexStream>,
}

#[derive(Clone)]
struct Service {
    ranges: Arc<Mutex<Vec<RangeRequest>>>,
    calls: Arc<AtomicUsize>,
    script: Arc<Mutex<VecDeque<Step>>>,
    relay: Arc<Relay>,
}

/// Forwards bytes until its connections are cut.
#[derive(Default)]
pub(crate) struct Relay {
    /// Incremented for each cut.
    cuts: watch::Sender<usize>,
    /// The connections that clients have open.
    open: watch::Sender<usize>,
}

impl Scripted {
    pub(crate) async fn start(script: impl IntoIterator<Item = Step>) -> Scripted {
        let relay = Arc::new(Relay::default());
        let calls = Arc::new(AtomicUsize::new(0));
        let script = Arc::new(Mutex::new(script.into_iter().collect()));
        let service = Service {
            ranges: Arc::default(),
            calls: calls.clone(),
            script,
            relay: relay.clone(),
        };
        let router = || Server::builder().add_service(KvServer::new(service.clone()));
        let address = relay.serve(router()).await;
        let (in_memory, incoming) = mpsc::unbounded();
        tokio::spawn(router().serve_with_incoming(incoming.map(Ok::<_, std::io::Error>)));
        Scripted {
            address,
            ranges: service.ranges,
            calls,
            relay,
            in_memory,
        }
    }

    /// The number of requests received.
    pub(crate) fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    /// The range requests received.
    pub(crate) fn ranges(&self) -> Vec<RangeRequest> {
        self.ranges.lock().unwrap().clone()
    }

    pub(crate) fn endpoint(&self) -> String {
        self.address.to_string()
    }

    /// Cuts every connection, and returns when the clients have closed their ends.
    pub(crate) async fn cut(&self) {
        self.relay.cut();
        self.relay
            .open
            .subscribe()
            .wait_for(|open| *open == 0)
            .await
            .unwrap();
    }
}

impl Relay {
    /// Serves these services behind the relay, and returns its address.
    pub(crate) async fn serve(self: &Arc<Self>, services: Router) -> SocketAddr {
        let behind = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = front.local_addr().unwrap();
        let inner = behind.local_addr().unwrap();
        tokio::spawn(services.serve_with_incoming(TcpIncoming::from(behind)));
        tokio::spawn(self.clone().run(front, inner));
        address
    }

    /// Cuts every connection.
    pub(crate) fn cut(&self) {
        self.cuts.send_modify(|cuts| *cuts += 1);
    }

    async fn run(self: Arc<Self>, front: TcpListener, inner: SocketAddr) {
        loop {
            let (outside, _) = front.accept().await.unwrap();
            self.open.send_modify(|open| *open += 1);
            tokio::spawn(self.clone().pass(outside, inner));
        }
    }

    async fn pass(self: Arc<Self>, mut outside: TcpStream, inner: SocketAddr) {
        let mut cuts = self.cuts.subscribe();
        let mut inside = TcpStream::connect(inner).await.unwrap();
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut outside, &mut inside) => {}
            _ = cuts.changed() => {
                // Closes the connection, then waits until the client has noticed.
                let _ = outside.shutdown().await;
                let _ = tokio::io::copy(&mut outside, &mut tokio::io::sink()).await;
            }
        }
        self.open.send_modify(|open| *open -= 1);
    }
}

impl Service {
    async fn step<T: Default>(&self) -> Result<Response<T>, Status> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        let step = self
            .script
            .lock()
            .unwrap()
            .pop_front()
            .unwrap_or(Step::Answer);
        match step {
            Step::Answer => Ok(Response::new(T::default())),
            Step::Fail(code, message) => Err(Status::new(code, message)),
            Step::Unled(wait) => {
                tokio::time::sleep(wait).await;
                Err(Status::unavailable("etcdserver: no leader"))
            }
            Step::Hang => std::future::pending().await,
            Step::Cut => {
                self.relay.cut();
                std::future::pending().await
            }
        }
    }
}

#[tonic::async_trait]
impl Kv for Service {
    type RangeStreamStream = tonic::codegen::BoxStream<RangeStreamResponse>;

    async fn range_stream(
        &self,
        _: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("the client reads in pages"))
    }
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        self.ranges.lock().unwrap().push(request.into_inner());
        self.step().await
    }
    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.step().await
    }
    async fn delete_range(
        &self,
        _: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.step().await
    }
    async fn txn(&self, _: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.step().await
    }
    async fn compact(
        &self,
        _: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        self.step().await
    }
}

/// The address of a server that responds to every request with a web page.
pub(crate) async fn web_server(status: u16) -> String {
    http_server(status, "text/html", "<!doctype html>").await
}

/// The address of a server that responds to every request with this document.
pub(crate) async fn http_server(
    status: u16,
    content_type: &'static str,
    document: &'static str,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let answer = move |_| async move {
        http::Response::builder()
            .status(status)
            .header("content-type", content_type)
            .body(document.to_owned())
    };
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(
                hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), hyper::service::service_fn(answer)),
            );
        }
    });
    address
}

/// An address that refuses connections while the socket exists, because it is bound but not
/// listening.
pub(crate) fn refusing() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

/// Dial timeout of the clients.
pub(crate) const DIAL: Duration = Duration::from_secs(10);

/// Request timeout of the clients.
pub(crate) const REQUEST: Duration = Duration::from_secs(60);

/// A client that uses sockets. Its timeouts only end a test that hangs.
pub(crate) fn client<const N: usize>(endpoints: [String; N]) -> Client {
    let config = Config {
        request_timeout: REQUEST,
        dial_timeout: DIAL,
        ..Config::new(endpoints)
    };
    Client::new(config).unwrap()
}

/// A client for tests of timeouts, which run on a paused clock. That clock would not wait for data
/// in a socket, so the connections are in memory, and [`Step::Cut`] does not affect them.
pub(crate) fn client_in_memory<const N: usize>(servers: [&Scripted; N]) -> Client {
    let hosts: [String; N] = std::array::from_fn(|at| format!("server-{at}.test"));
    let client = client(hosts.each_ref().map(|host| format!("{host}:2379")));
    let listeners = servers.map(|server| server.in_memory.clone());
    set_connector(&client, move |host| {
        let at = hosts.iter().position(|known| known == host).unwrap();
        let (near, far) = duplex(64 << 10);
        listeners[at].unbounded_send(far).unwrap();
        Box::new(near)
    });
    client
}
