//! Test backends, clients, and a balancer with short intervals and a fake DNS resolver.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use loadbalancer::{
    BackendSnapshot, Balancer, CheckTiming, Handover, Kind, Limits, ListenerLimits, PoolConfig,
    PoolSnapshot, PublishedPorts, Resolve, Seed, Settings, Thresholds,
};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_util::sync::CancellationToken;

pub(crate) type Body = UnsyncBoxBody<Bytes, Infallible>;
type Handler = Arc<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// Timeout for everything that a test waits for.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Values of `grpc-status`.
pub(crate) const GRPC_OK: &str = "0";
pub(crate) const GRPC_UNAVAILABLE: &str = "14";

pub(crate) fn full_body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).boxed_unsync()
}

pub(crate) fn grpc_trailers(status: &'static str) -> HeaderMap {
    HeaderMap::from_iter([(
        http::HeaderName::from_static("grpc-status"),
        status.parse().unwrap(),
    )])
}

/// A gRPC response: data, then trailers.
pub(crate) fn grpc_ok(data: impl Into<Bytes>) -> Response<Body> {
    let frames = [
        Ok(Frame::data(data.into())),
        Ok(Frame::trailers(grpc_trailers(GRPC_OK))),
    ];
    let body = StreamBody::new(futures::stream::iter(frames)).boxed_unsync();
    Response::builder()
        .header("content-type", "application/grpc")
        .body(body)
        .unwrap()
}

/// A message with gRPC's length prefix.
pub(crate) fn grpc_frame(message: &impl prost::Message) -> Bytes {
    grpc_message(&message.encode_to_vec())
}

/// Bytes with gRPC's length prefix.
pub(crate) fn grpc_message(payload: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    // The message is not compressed.
    out.put_u8(0);
    out.put_u32(u32::try_from(payload.len()).unwrap());
    out.put_slice(payload);
    out.freeze()
}

/// A value of `readyz_status` with which health checks get no response.
pub(crate) const NO_RESPONSE: u16 = 0;

/// A server behind the balancer. Requests for /readyz get `readyz_status`. They are not counted,
/// and neither are the balancer's requests for the member list.
pub(crate) struct TestBackend {
    pub(crate) addr: SocketAddr,
    pub(crate) readyz_status: Arc<AtomicU16>,
    /// Whether /readyz declares that slow requests never delay it.
    pub(crate) is_concurrent: Arc<AtomicBool>,
    /// Whether /readyz declares that it is the leader.
    pub(crate) is_leader: Arc<AtomicBool>,
    pub(crate) requests: Arc<AtomicUsize>,
    stop: CancellationToken,
}

impl TestBackend {
    pub(crate) async fn start<F, R>(handler: F) -> TestBackend
    where
        F: Fn(Request<Incoming>) -> R + Send + Sync + 'static,
        R: Future<Output = Response<Body>> + Send + 'static,
    {
        let listener = TcpListener::bind((unique_loopback(), 0)).await.unwrap();
        let backend = TestBackend {
            addr: listener.local_addr().unwrap(),
            readyz_status: Arc::new(AtomicU16::new(200)),
            is_concurrent: Arc::default(),
            is_leader: Arc::default(),
            requests: Arc::default(),
            stop: CancellationToken::new(),
        };

        let readyz_status = Arc::clone(&backend.readyz_status);
        let is_concurrent = Arc::clone(&backend.is_concurrent);
        let is_leader = Arc::clone(&backend.is_leader);
        let requests = Arc::clone(&backend.requests);
        let handler: Handler = Arc::new(move |request| {
            if request.uri().path() == "/readyz" {
                let status = match readyz_status.load(SeqCst) {
                    NO_RESPONSE => return Box::pin(std::future::pending()),
                    status => StatusCode::from_u16(status).unwrap(),
                };
                let concurrent = u16::from(is_concurrent.load(SeqCst));
                let leader = u16::from(is_leader.load(SeqCst));
                return Box::pin(async move {
                    Response::builder()
                        .status(status)
                        .header("quorate-concurrent", concurrent)
                        .header("quorate-is-leader", leader)
                        .body(full_body("[-] leader: none\n"))
                        .unwrap()
                });
            }

            if request.uri().path() != "/etcdserverpb.Cluster/MemberList" {
                requests.fetch_add(1, SeqCst);
            }
            Box::pin(handler(request))
        });

        tokio::spawn(
            backend
                .stop
                .clone()
                .run_until_cancelled_owned(accept_connections(
                    listener,
                    handler,
                    backend.stop.clone(),
                )),
        );
        backend
    }

    /// Answers every request with its own name and the request body.
    pub(crate) async fn echo(name: &'static str) -> TestBackend {
        Self::start(move |request| async move {
            let is_grpc = request
                .headers()
                .get("content-type")
                .is_some_and(|value| value == "application/grpc");
            let body = request
                .into_body()
                .collect()
                .await
                .map(|collected| collected.to_bytes())
                .unwrap_or_default();

            let mut response_body = BytesMut::from(name);
            response_body.put_u8(b':');
            response_body.put(body);
            if is_grpc {
                grpc_ok(response_body)
            } else {
                Response::new(full_body(response_body))
            }
        })
        .await
    }

    pub(crate) fn request_count(&self) -> usize {
        self.requests.load(SeqCst)
    }

    /// Stops like a killed process: closes the listener and all connections at once.
    pub(crate) fn kill(&self) {
        self.stop.cancel();
    }
}

impl Drop for TestBackend {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

async fn accept_connections(listener: TcpListener, handler: Handler, stop: CancellationToken) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            return;
        };

        let handler = Arc::clone(&handler);
        let service = hyper::service::service_fn(move |request| {
            let response = handler(request);
            async move { Ok::<_, Infallible>(response.await) }
        });

        let serve = async move {
            let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            let _ = builder
                .serve_connection_with_upgrades(TokioIo::new(stream), service)
                .await;
        };
        tokio::spawn(stop.clone().run_until_cancelled_owned(serve));
    }
}

/// A loopback address that no other running test uses. On 127.0.0.1, a server of another test could
/// take over the port of a killed backend. Each test has its own thread, and Linux gives no two
/// threads or processes the same ID.
fn unique_loopback() -> Ipv4Addr {
    // Other systems configure only one loopback address.
    if !cfg!(target_os = "linux") {
        return Ipv4Addr::LOCALHOST;
    }

    let thread = std::fs::read_link("/proc/thread-self").unwrap();
    let id: u32 = thread
        .file_name()
        .unwrap()
        .to_str()
        .unwrap()
        .parse()
        .unwrap();
    let [_, high, middle, low] = id.to_be_bytes();
    // Thread IDs have at most 22 bits. The extra bit keeps the address away from 127.0.0.x.
    Ipv4Addr::new(127, 128 | high, middle, low)
}

/// Addresses without a server: the system never assigns these ports automatically.
pub(crate) fn unused_addresses() -> [SocketAddr; 2] {
    [1, 2].map(|port| (unique_loopback(), port).into())
}

/// Resolves host names that a test can change at any time.
#[derive(Clone, Default)]
pub(crate) struct FakeResolver(Arc<Mutex<HashMap<String, Vec<SocketAddr>>>>);

impl FakeResolver {
    pub(crate) fn set(&self, name: &str, addrs: impl IntoIterator<Item = SocketAddr>) {
        self.0
            .lock()
            .unwrap()
            .insert(name.into(), addrs.into_iter().collect());
    }

    pub(crate) fn remove(&self, name: &str) {
        self.0.lock().unwrap().remove(name);
    }
}

impl Resolve for FakeResolver {
    fn resolve<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        if let Ok(ip) = host.parse() {
            return Box::pin(async move { Ok(vec![SocketAddr::new(ip, port)]) });
        }

        let found = self.0.lock().unwrap().get(host).cloned();
        Box::pin(async move { found.ok_or_else(|| io::ErrorKind::NotFound.into()) })
    }
}

/// Settings with short intervals. The balancer finds its backends by resolving the host
/// names `nodes` and `apps`.
pub(crate) fn test_settings() -> Settings {
    let any_port: SocketAddr = "127.0.0.1:0".parse().unwrap();
    // The port has no effect, because `FakeResolver` has complete addresses for these names.
    let default_port = 1;
    let pool_config = |flag, host: &str| PoolConfig {
        flag,
        listen: any_port,
        seeds: vec![Seed::parse(host, default_port).unwrap()],
        service: None,
        has_routes: false,
        tls: None,
        files: Vec::new(),
    };

    Settings {
        nodes: Some(pool_config("--listen-client", "nodes")),
        web: Some(pool_config("--listen-http", "apps")),
        stats: any_port,
        redirect: None,
        discovery_interval: Duration::from_millis(20),
        drain_timeout: TIMEOUT,
        check: CheckTiming {
            interval: Duration::from_millis(20),
            timeout: Duration::from_secs(5),
        },
        thresholds: Thresholds {
            eject_base: Duration::from_millis(100),
            ..Thresholds::default()
        },
        limits: Limits::default(),
        listener: ListenerLimits {
            connections_max: 100,
            // The timeout for the first request on a connection.
            first_timeout: TIMEOUT,
        },
        route_in_flight_max: 100,
        access_log: None,
        backend_tls: None,
        store: None,
        login: Arc::default(),
        trusted_proxies: Vec::new(),
        has_cache: true,
        published_ports: PublishedPorts::default(),
        writes_per_minute: None,
        requests_per_client: None,
        handover: Handover::Disabled,
    }
}

/// A running balancer.
pub(crate) struct Fixture {
    pub(crate) balancer: Balancer,
    pub(crate) resolver: FakeResolver,
}

impl Fixture {
    /// Starts a balancer for these nodes and waits until they are up.
    pub(crate) async fn with_nodes(nodes: &[&TestBackend]) -> Fixture {
        let fixture = Self::start(test_settings()).await;
        fixture
            .resolver
            .set("nodes", nodes.iter().map(|backend| backend.addr));
        fixture.wait_until_usable(Kind::Node, nodes.len()).await;
        fixture
    }

    /// Starts a balancer for these web apps and waits until they are up.
    pub(crate) async fn with_apps(apps: &[&TestBackend]) -> Fixture {
        let fixture = Self::start(test_settings()).await;
        fixture
            .resolver
            .set("apps", apps.iter().map(|backend| backend.addr));
        fixture.wait_until_usable(Kind::Web, apps.len()).await;
        fixture
    }

    pub(crate) async fn start(settings: Settings) -> Fixture {
        let resolver = FakeResolver::default();
        let balancer = settings.start(Arc::new(resolver.clone())).await.unwrap();
        Fixture { balancer, resolver }
    }

    pub(crate) fn addr(&self, kind: Kind) -> SocketAddr {
        self.balancer.listen_addr(kind).unwrap()
    }

    pub(crate) fn pool(&self, kind: Kind) -> PoolSnapshot {
        self.balancer
            .stats()
            .snapshot()
            .pools
            .into_iter()
            .find(|pool| pool.kind == kind)
            .unwrap()
    }

    pub(crate) fn backend(&self, kind: Kind, addr: SocketAddr) -> Option<BackendSnapshot> {
        let addr = addr.to_string();
        self.pool(kind)
            .backends
            .into_iter()
            .find(|backend| backend.address == addr)
    }

    /// Waits until the pool meets a condition.
    pub(crate) async fn wait_until(
        &self,
        kind: Kind,
        description: &str,
        condition: impl Fn(&PoolSnapshot) -> bool,
    ) {
        let waiting = async {
            while !condition(&self.pool(kind)) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        if tokio::time::timeout(TIMEOUT, waiting).await.is_err() {
            panic!(
                "timed out waiting for: {description}: {:#?}",
                self.pool(kind)
            );
        }
    }

    pub(crate) async fn wait_until_usable(&self, kind: Kind, count: usize) {
        self.wait_until(kind, "usable", |pool| pool.usable == count)
            .await;
    }

    /// Connects to the listener of the storage nodes.
    pub(crate) async fn connect_http2(&self) -> Http2Client {
        Http2Client::connect(self.addr(Kind::Node)).await
    }

    /// Sends a request over a new HTTP/1.1 connection.
    pub(crate) async fn send_http1(
        &self,
        kind: Kind,
        request: Request<Body>,
    ) -> (Response<()>, String) {
        send_http1(self.addr(kind), request).await
    }

    /// Like [`Self::send_http1`], but returns only the body of the response.
    pub(crate) async fn http1_body(&self, kind: Kind, request: Request<Body>) -> String {
        http1_body(self.addr(kind), request).await
    }

    /// Like [`Self::send_http1`], but returns only the status of the response.
    pub(crate) async fn http1_status(&self, kind: Kind, request: Request<Body>) -> StatusCode {
        http1_status(self.addr(kind), request).await
    }

    /// Sends a request to a web app that does not respond. Once it has arrived there, the clock
    /// skips [`RESPONSE_TIMEOUT`].
    pub(crate) async fn send_and_time_out(
        &self,
        app: &TestBackend,
        request: Request<Body>,
    ) -> (Response<()>, String) {
        let before = app.request_count();
        let advance_clock = async {
            self.wait_until(Kind::Web, "the request arrives", |_| {
                app.request_count() > before
            })
            .await;
            skip_response_timeout().await;
        };
        let (response, ()) = tokio::join!(self.send_http1(Kind::Web, request), advance_clock);
        response
    }
}

/// A response timeout that only expires in [`skip_response_timeout`].
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn skip_response_timeout() {
    tokio::time::pause();
    tokio::time::advance(RESPONSE_TIMEOUT).await;
    tokio::time::resume();
}

/// The length of a body that the balancer forwards as it arrives, instead of reading it first.
pub(crate) const STREAMED_BODY_BYTES: usize = 3 << 20;

/// Sends a request over a new HTTP/1.1 connection, and returns the head and the body of the
/// response.
pub(crate) async fn send_http1(addr: SocketAddr, request: Request<Body>) -> (Response<()>, String) {
    let stream = TcpStream::connect(addr).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);

    let response = tokio::time::timeout(TIMEOUT, sender.send_request(request))
        .await
        .unwrap()
        .unwrap();

    let (parts, body) = response.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    (
        Response::from_parts(parts, ()),
        String::from_utf8(body.to_vec()).unwrap(),
    )
}

/// Like [`send_http1`], but returns only the body of the response.
pub(crate) async fn http1_body(addr: SocketAddr, request: Request<Body>) -> String {
    let (_, body) = send_http1(addr, request).await;
    body
}

/// Like [`send_http1`], but returns only the status of the response.
pub(crate) async fn http1_status(addr: SocketAddr, request: Request<Body>) -> StatusCode {
    let (head, _) = send_http1(addr, request).await;
    head.status()
}

pub(crate) fn get_request(path: &str) -> Request<Body> {
    Request::get(path)
        .header("host", "balancer.test")
        .body(full_body(""))
        .unwrap()
}

pub(crate) fn grpc_request(path: &str, body: Body) -> Request<Body> {
    let uri = format!("http://balancer.test{path}");
    Request::post(uri)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(body)
        .unwrap()
}

/// One HTTP/2 connection to the balancer.
#[derive(Clone)]
pub(crate) struct Http2Client(hyper::client::conn::http2::SendRequest<Body>);

/// A gRPC response read to its end.
#[derive(Debug)]
pub(crate) struct GrpcResponse {
    pub(crate) status: String,
    pub(crate) message: String,
    pub(crate) body: Bytes,
}

impl Http2Client {
    pub(crate) async fn connect(addr: SocketAddr) -> Http2Client {
        Http2Client::connect_from(Ipv4Addr::LOCALHOST, addr).await
    }

    /// Connects from another address of this machine, which the balancer counts as another client.
    pub(crate) async fn connect_from(client: Ipv4Addr, addr: SocketAddr) -> Http2Client {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((client, 0).into()).unwrap();
        let stream = socket.connect(addr).await.unwrap();

        let handshake =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        Http2Client(sender)
    }

    pub(crate) async fn send(&self, request: Request<Body>) -> hyper::Result<Response<Incoming>> {
        tokio::time::timeout(TIMEOUT, self.0.clone().send_request(request))
            .await
            .unwrap()
    }

    /// Makes a gRPC call with this raw body, and reads the response to its end.
    pub(crate) async fn call(&self, path: &str, body: impl Into<Bytes>) -> GrpcResponse {
        let response = self
            .send(grpc_request(path, full_body(body)))
            .await
            .unwrap();
        assert_eq!(response.status(), 200);

        let (parts, body) = response.into_parts();
        let collected = tokio::time::timeout(TIMEOUT, body.collect())
            .await
            .unwrap()
            .unwrap();

        // A gRPC response without a body has its status in the headers.
        let metadata = collected.trailers().cloned().unwrap_or(parts.headers);
        let metadata_value = |name| {
            metadata
                .get(name)
                .map_or("", |value| value.to_str().unwrap())
                .to_owned()
        };
        GrpcResponse {
            status: metadata_value("grpc-status"),
            message: metadata_value("grpc-message"),
            body: collected.to_bytes(),
        }
    }
}
