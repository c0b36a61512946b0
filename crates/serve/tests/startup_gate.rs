//! Tests of the startup gate, with clients on a real port.
//!
//! While a server starts, its gate is closed, and accepts calls only during short *call windows*.
//! The policy decides about each call. With `RejectAfter`, the client gets a GOAWAY after that
//! time if another replica serves. With `Answer`, the service gets the call unless its client is
//! sent away. With `PassThrough`, it gets the call at once.

// Tests and their helpers panic on the first unexpected result.
#![allow(clippy::unwrap_used)]

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use h2::client::{ResponseFuture, SendRequest};
use http::{HeaderMap, Request, Response, Uri};
use http_body_util::Empty;
use kv_serve::{Clients, GateAction, GatePolicy, Port, Security, StartupGate, Timing};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

struct TestPolicy {
    is_served_elsewhere: bool,
}

impl GatePolicy for TestPolicy {
    fn action(&self, uri: &Uri, _: &HeaderMap) -> GateAction {
        match uri.path() {
            "/data" => GateAction::RejectAfter(Duration::ZERO),
            "/patient" => GateAction::RejectAfter(Duration::from_secs(3600)),
            "/repeated" | "/held" => GateAction::PassThrough,
            _ => GateAction::Answer,
        }
    }

    fn is_served_elsewhere(&self) -> BoxFuture<'_, bool> {
        std::future::ready(self.is_served_elsewhere).boxed()
    }
}

/// A server whose gate is still closed. It treats calls according to their path:
///
/// - `/data` gets a GOAWAY without delay.
/// - `/patient` would get one after an hour, so it waits until the gate opens.
/// - `/repeated` passes the gate and is answered at once.
/// - `/held` passes the gate, but the service answers it only after the gate has opened.
/// - Any other path, such as `/status`, is answered unless its connection gets a GOAWAY.
struct StartingServer {
    address: SocketAddr,
    /// Cancelling this token opens the gate.
    gate_opened: CancellationToken,
    request_count: Arc<AtomicUsize>,
}

impl StartingServer {
    async fn start() -> StartingServer {
        StartingServer::with_policy(TestPolicy {
            is_served_elsewhere: true,
        })
        .await
    }

    async fn with_policy(policy: TestPolicy) -> StartingServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = StartingServer {
            address: listener.local_addr().unwrap(),
            gate_opened: CancellationToken::new(),
            request_count: Arc::default(),
        };

        let connections_max = 100;
        let requests_max = 100;
        let clients = Clients::new(connections_max, requests_max);
        let gate = StartupGate::new(server.gate_opened.clone(), policy);
        clients.set_startup_gate(gate);
        let port = Port {
            security: Security::Plain,
            clients,
            timing: Timing::default(),
            window_bytes: 64 << 10,
            stop: CancellationToken::new(),
            drain_timeout: Duration::ZERO,
        };

        let request_count = server.request_count.clone();
        let gate_opened = server.gate_opened.clone();
        tokio::spawn(port.serve(listener, move |_| {
            let request_count = request_count.clone();
            let gate_opened = gate_opened.clone();
            move |request: Request<hyper::body::Incoming>| {
                request_count.fetch_add(1, SeqCst);
                let gate_opened = gate_opened.clone();
                async move {
                    if request.uri().path() == "/held" {
                        gate_opened.cancelled().await;
                    }
                    Response::new(Empty::<Bytes>::new())
                }
            }
        }));
        server
    }

    fn open_gate(&self) {
        self.gate_opened.cancel();
    }

    /// Waits for the server's settings, as gRPC's libraries do, and sends these requests. h2 sees
    /// the server's bytes only afterwards, so it cannot miss the call window on a busy machine.
    async fn connect_and_send<const N: usize>(&self, paths: [&str; N]) -> [ResponseFuture; N] {
        let (mut from_server, to_server) =
            TcpStream::connect(self.address).await.unwrap().into_split();
        let (h2_input, mut to_h2) = tokio::io::duplex(64 << 10);
        let stream = tokio::io::join(h2_input, to_server);
        let (mut sender, mut connection) = h2::client::handshake(stream).await.unwrap();

        from_server.peek(&mut [0]).await.unwrap();
        let responses = paths.map(|path| send_request(&mut sender, path));
        // Poll the connection once, which writes the requests.
        assert!((&mut connection).now_or_never().is_none());

        tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_h2).await });
        tokio::spawn(connection);
        responses
    }
}

fn send_request(sender: &mut SendRequest<Bytes>, path: &str) -> ResponseFuture {
    let request = Request::get(format!("http://server{path}"))
        .body(())
        .unwrap();
    let end_of_stream = true;
    sender.send_request(request, end_of_stream).unwrap().0
}

#[tokio::test]
async fn calls_rejected_with_goaway_never_reach_the_service() {
    let server = StartingServer::start().await;
    for response in server
        .connect_and_send(["/status", "/data", "/patient"])
        .await
    {
        let error = response.await.unwrap_err();
        assert!(error.is_go_away() && error.is_remote(), "{error}");
        assert!(
            error.to_string().contains("this node is starting"),
            "{error}"
        );
    }

    server.open_gate();
    let [response] = server.connect_and_send(["/data"]).await;
    assert_eq!(response.await.unwrap().status(), 200);
    assert_eq!(server.request_count.load(SeqCst), 1);
}

#[tokio::test]
async fn status_calls_are_answered_while_the_gate_is_closed() {
    let server = StartingServer::start().await;
    let [response] = server.connect_and_send(["/status"]).await;
    assert_eq!(response.await.unwrap().status(), 200);
}

#[tokio::test]
async fn call_with_a_long_hold_is_answered_once_the_gate_opens() {
    let server = StartingServer::start().await;
    let [waiting] = server.connect_and_send(["/patient"]).await;
    // By then, the first call window has ended.
    let [rejected] = server.connect_and_send(["/data"]).await;
    rejected.await.unwrap_err();
    assert_eq!(server.request_count.load(SeqCst), 0);

    server.open_gate();
    assert_eq!(waiting.await.unwrap().status(), 200);
}

#[tokio::test]
async fn no_client_is_rejected_unless_another_replica_serves() {
    let server = StartingServer::with_policy(TestPolicy {
        is_served_elsewhere: false,
    })
    .await;
    let [response] = server.connect_and_send(["/data"]).await;
    assert_eq!(response.await.unwrap().status(), 200);
}

#[tokio::test]
async fn passed_call_does_not_wait_for_other_calls_on_its_connection() {
    let server = StartingServer::start().await;
    let [_waiting, passed_call] = server.connect_and_send(["/patient", "/repeated"]).await;
    assert_eq!(passed_call.await.unwrap().status(), 200);
}

#[tokio::test]
async fn no_client_is_rejected_while_the_service_holds_one_of_its_calls() {
    let server = StartingServer::start().await;
    let responses = server.connect_and_send(["/held", "/data"]).await;
    // By then, the first call window has ended.
    let [later_call] = server.connect_and_send(["/data"]).await;
    later_call.await.unwrap_err();

    server.open_gate();
    for response in responses {
        assert_eq!(response.await.unwrap().status(), 200);
    }
}
