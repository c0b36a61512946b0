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
pub(crate) enum ScriptStep {
    /// Responds with an empty message.
    Respond,
    /// Responds with an error.
    Fail(Code, &'static str),
    /// Waits for a leader for this long, and then says that there is none.
    NoLeaderAfter(Duration),
    /// Never responds.
    Hang,
    /// Cuts every connection.
    Disconnect,
}

/// A server with a script. After the end of the script, it responds to every request.
pub(crate) struct ScriptedServer {
    pub(crate) address: SocketAddr,
    range_requests: Arc<Mutex<Vec<RangeRequest>>>,
    request_count: Arc<AtomicUsize>,
    relay: Arc<TcpRelay>,
    /// Passes the server its end of each in-memory connection. These connections bypass the relay.
    in_memory_connections: mpsc::UnboundedSender<DuplexStream>,
}

#[derive(Clone)]
struct ScriptedService {
    range_requests: Arc<Mutex<Vec<RangeRequest>>>,
    request_count: Arc<AtomicUsize>,
    script: Arc<Mutex<VecDeque<ScriptStep>>>,
    relay: Arc<TcpRelay>,
}

/// Forwards bytes until its connections are cut.
#[derive(Default)]
pub(crate) struct TcpRelay {
    /// Incrementing it tells every forwarding task to close its connection.
    disconnect_count: watch::Sender<usize>,
    /// The number of connections that clients have open.
    open_connections: watch::Sender<usize>,
}

impl ScriptedServer {
    pub(crate) async fn start(script: impl IntoIterator<Item = ScriptStep>) -> ScriptedServer {
        let relay = Arc::new(TcpRelay::default());
        let request_count = Arc::new(AtomicUsize::new(0));
        let script = Arc::new(Mutex::new(script.into_iter().collect()));
        let service = ScriptedService {
            range_requests: Arc::default(),
            request_count: request_count.clone(),
            script,
            relay: relay.clone(),
        };

        let router = || Server::builder().add_service(KvServer::new(service.clone()));
        let address = relay.serve(router()).await;
        let (in_memory_connections, incoming) = mpsc::unbounded();
        tokio::spawn(router().serve_with_incoming(incoming.map(Ok::<_, std::io::Error>)));

        ScriptedServer {
            address,
            range_requests: service.range_requests,
            request_count,
            relay,
            in_memory_connections,
        }
    }

    pub(crate) fn request_count(&self) -> usize {
        self.request_count.load(Ordering::SeqCst)
    }

    /// The range requests received.
    pub(crate) fn range_requests(&self) -> Vec<RangeRequest> {
        self.range_requests.lock().unwrap().clone()
    }

    pub(crate) fn endpoint(&self) -> String {
        self.address.to_string()
    }

    /// Cuts every connection, and returns when the clients have closed their ends.
    pub(crate) async fn disconnect_all(&self) {
        self.relay.disconnect_all();
        self.relay
            .open_connections
            .subscribe()
            .wait_for(|open| *open == 0)
            .await
            .unwrap();
    }
}

impl TcpRelay {
    /// Serves these services behind the relay, and returns its address.
    pub(crate) async fn serve(self: &Arc<Self>, services: Router) -> SocketAddr {
        let backend_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let relay_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = relay_listener.local_addr().unwrap();
        let backend_address = backend_listener.local_addr().unwrap();

        tokio::spawn(services.serve_with_incoming(TcpIncoming::from(backend_listener)));
        tokio::spawn(self.clone().run(relay_listener, backend_address));
        address
    }

    /// Cuts every connection.
    pub(crate) fn disconnect_all(&self) {
        self.disconnect_count
            .send_modify(|disconnect_count| *disconnect_count += 1);
    }

    async fn run(self: Arc<Self>, relay_listener: TcpListener, backend_address: SocketAddr) {
        loop {
            let (downstream, _) = relay_listener.accept().await.unwrap();
            self.open_connections.send_modify(|open| *open += 1);
            tokio::spawn(self.clone().forward_connection(downstream, backend_address));
        }
    }

    async fn forward_connection(
        self: Arc<Self>,
        mut downstream: TcpStream,
        backend_address: SocketAddr,
    ) {
        let mut disconnect_count = self.disconnect_count.subscribe();
        let mut upstream = TcpStream::connect(backend_address).await.unwrap();

        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream) => {}
            _ = disconnect_count.changed() => {
                // Closes the connection, then waits until the client has noticed.
                let _ = downstream.shutdown().await;
                let _ = tokio::io::copy(&mut downstream, &mut tokio::io::sink()).await;
            }
        }

        self.open_connections.send_modify(|open| *open -= 1);
    }
}

impl ScriptedService {
    async fn run_next_step<T: Default>(&self) -> Result<Response<T>, Status> {
        self.request_count.fetch_add(1, Ordering::SeqCst);
        let step = self
            .script
            .lock()
            .unwrap()
            .pop_front()
            .unwrap_or(ScriptStep::Respond);

        match step {
            ScriptStep::Respond => Ok(Response::new(T::default())),
            ScriptStep::Fail(code, message) => Err(Status::new(code, message)),
            ScriptStep::NoLeaderAfter(wait) => {
                tokio::time::sleep(wait).await;
                Err(Status::unavailable("etcdserver: no leader"))
            }
            ScriptStep::Hang => std::future::pending().await,
            ScriptStep::Disconnect => {
                self.relay.disconnect_all();
                std::future::pending().await
            }
        }
    }
}

#[tonic::async_trait]
impl Kv for ScriptedService {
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
        self.range_requests
            .lock()
            .unwrap()
            .push(request.into_inner());
        self.run_next_step().await
    }

    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.run_next_step().await
    }

    async fn delete_range(
        &self,
        _: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.run_next_step().await
    }

    async fn txn(&self, _: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.run_next_step().await
    }

    async fn compact(
        &self,
        _: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        self.run_next_step().await
    }
}

/// Starts a server that responds to every request with a web page, and returns its address.
pub(crate) async fn start_web_server(status: u16) -> String {
    start_http_server(status, "text/html", "<!doctype html>").await
}

/// Starts a server that responds to every request with this document, and returns its address.
pub(crate) async fn start_http_server(
    status: u16,
    content_type: &'static str,
    document: &'static str,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let respond = move |_| async move {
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
                    .serve_connection(TokioIo::new(stream), hyper::service::service_fn(respond)),
            );
        }
    });
    address
}

/// An address that refuses connections while the socket exists, because it is bound but not
/// listening.
pub(crate) fn refusing_endpoint() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

/// Dial timeout of the clients.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Request timeout of the clients.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A client that uses sockets. Its timeouts only end a test that hangs.
pub(crate) fn client_of_endpoints<const N: usize>(endpoints: [String; N]) -> Client {
    let config = Config {
        request_timeout: REQUEST_TIMEOUT,
        dial_timeout: DIAL_TIMEOUT,
        ..Config::new(endpoints)
    };
    Client::new(config).unwrap()
}

/// A client for tests of timeouts, which run on a paused clock. That clock would not wait for data
/// in a socket, so the connections are in memory, and [`ScriptStep::Disconnect`] does not affect
/// them.
pub(crate) fn client_in_memory<const N: usize>(servers: [&ScriptedServer; N]) -> Client {
    let hosts: [String; N] = std::array::from_fn(|index| format!("server-{index}.test"));
    let client = client_of_endpoints(hosts.each_ref().map(|host| format!("{host}:2379")));
    let listeners = servers.map(|server| server.in_memory_connections.clone());

    set_connector(&client, move |host| {
        let index = hosts.iter().position(|name| name == host).unwrap();
        let buffer_bytes = 64 << 10;
        let (client_end, server_end) = duplex(buffer_bytes);
        listeners[index].unbounded_send(server_end).unwrap();
        Box::new(client_end)
    });
    client
}
