//! Tests of the startup gate, with clients on a real port.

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
use kv_serve::{
    Clients, Port, Security, Timing,
    internals::{GateAction, GatePolicy, StartupGate, set_startup_gate},
};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

struct Policy {
    is_served_elsewhere: bool,
}

impl GatePolicy for Policy {
    fn action(&self, uri: &Uri, _: &HeaderMap) -> GateAction {
        match uri.path() {
            "/data" => GateAction::SendAwayAfter(Duration::ZERO),
            "/patient" => GateAction::SendAwayAfter(Duration::from_secs(3600)),
            "/repeated" | "/held" => GateAction::Pass,
            _ => GateAction::Answer,
        }
    }

    fn is_served_elsewhere(&self) -> BoxFuture<'_, bool> {
        std::future::ready(self.is_served_elsewhere).boxed()
    }
}

/// A server that cannot answer `/data` and `/patient` yet.
struct Starting {
    address: SocketAddr,
    opened: CancellationToken,
    served: Arc<AtomicUsize>,
}

impl Starting {
    async fn start() -> Starting {
        Starting::with_policy(Policy {
            is_served_elsewhere: true,
        })
        .await
    }

    async fn with_policy(policy: Policy) -> Starting {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Starting {
            address: listener.local_addr().unwrap(),
            opened: CancellationToken::new(),
            served: Arc::default(),
        };
        let clients = Clients::new(100, 100);
        let gate = StartupGate::new(server.opened.clone(), policy);
        set_startup_gate(&clients, gate);
        let port = Port {
            security: Security::Plain,
            clients,
            timing: Timing::default(),
            window_bytes: 64 << 10,
            stop: CancellationToken::new(),
            drain_timeout: Duration::ZERO,
        };
        let served = server.served.clone();
        let opened = server.opened.clone();
        tokio::spawn(port.serve(listener, move |_| {
            let served = served.clone();
            let opened = opened.clone();
            move |request: Request<hyper::body::Incoming>| {
                served.fetch_add(1, SeqCst);
                let opened = opened.clone();
                async move {
                    if request.uri().path() == "/held" {
                        opened.cancelled().await;
                    }
                    Response::new(Empty::<Bytes>::new())
                }
            }
        }));
        server
    }

    /// Waits for the server's settings, as gRPC's libraries do, and sends these requests. It reads
    /// only afterwards, so that it cannot miss the visit on a busy machine.
    async fn visit<const N: usize>(&self, paths: [&str; N]) -> [ResponseFuture; N] {
        let (mut from_server, to_server) =
            TcpStream::connect(self.address).await.unwrap().into_split();
        let (delayed, mut received) = tokio::io::duplex(64 << 10);
        let stream = tokio::io::join(delayed, to_server);
        let (mut sender, mut connection) = h2::client::handshake(stream).await.unwrap();
        from_server.peek(&mut [0]).await.unwrap();
        let responses = paths.map(|path| send(&mut sender, path));
        assert!((&mut connection).now_or_never().is_none());
        tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut received).await });
        tokio::spawn(connection);
        responses
    }
}

fn send(sender: &mut SendRequest<Bytes>, path: &str) -> ResponseFuture {
    let request = Request::get(format!("http://server{path}"))
        .body(())
        .unwrap();
    sender.send_request(request, true).unwrap().0
}

#[tokio::test]
async fn calls_that_are_sent_away_never_reach_the_service() {
    let server = Starting::start().await;
    for response in server.visit(["/status", "/data", "/patient"]).await {
        let error = response.await.unwrap_err();
        assert!(error.is_go_away() && error.is_remote(), "{error}");
        assert!(
            error.to_string().contains("this node is starting"),
            "{error}"
        );
    }
    server.opened.cancel();
    let [response] = server.visit(["/data"]).await;
    assert_eq!(response.await.unwrap().status(), 200);
    assert_eq!(server.served.load(SeqCst), 1);
}

#[tokio::test]
async fn calls_about_the_server_are_answered_during_a_visit() {
    let server = Starting::start().await;
    let [response] = server.visit(["/status"]).await;
    assert_eq!(response.await.unwrap().status(), 200);
}

#[tokio::test]
async fn a_patient_call_is_answered_once_the_server_is_ready() {
    let server = Starting::start().await;
    let [patient] = server.visit(["/patient"]).await;
    // By then, the first visit has ended.
    let [hasty] = server.visit(["/data"]).await;
    hasty.await.unwrap_err();
    assert_eq!(server.served.load(SeqCst), 0);
    server.opened.cancel();
    assert_eq!(patient.await.unwrap().status(), 200);
}

#[tokio::test]
async fn no_client_is_sent_away_unless_another_replica_serves() {
    let server = Starting::with_policy(Policy {
        is_served_elsewhere: false,
    })
    .await;
    let [response] = server.visit(["/data"]).await;
    assert_eq!(response.await.unwrap().status(), 200);
}

#[tokio::test]
async fn a_call_that_its_client_repeats_does_not_wait_for_the_others_on_its_connection() {
    let server = Starting::start().await;
    let [_patient, repeated] = server.visit(["/patient", "/repeated"]).await;
    assert_eq!(repeated.await.unwrap().status(), 200);
}

#[tokio::test]
async fn no_client_is_sent_away_while_the_service_holds_one_of_its_calls() {
    let server = Starting::start().await;
    let responses = server.visit(["/held", "/data"]).await;
    // By then, the first visit has ended.
    let [later] = server.visit(["/data"]).await;
    later.await.unwrap_err();

    server.opened.cancel();
    for response in responses {
        assert_eq!(response.await.unwrap().status(), 200);
    }
}
