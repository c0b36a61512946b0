//! Writes to a server that has reached its connection limit.

use std::{future::pending, sync::Arc, time::Duration};

use kv_client::{Client, Config, Error};
use kv_proto::etcdserverpb::PutRequest;
use kv_serve::{Clients, Port, Security, Sender, Timing};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::Notify,
};
use tokio_util::sync::CancellationToken;

use crate::support::ScriptedServer;

/// Starts a server that allows one connection, and occupies it with a request that is never
/// answered. Returns the server's endpoint and that connection, which must stay open.
async fn start_full_server() -> (String, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (connections_max, requests_max) = (1, 100);
    let port = Port {
        security: Security::Plain,
        clients: Clients::new(connections_max, requests_max),
        timing: Timing::default(),
        window_bytes: 1 << 16,
        stop: CancellationToken::new(),
        drain_timeout: Duration::ZERO,
    };

    let request_arrived = Arc::new(Notify::new());
    let notify = request_arrived.clone();
    tokio::spawn(port.serve(listener, move |_: Sender| {
        let notify = notify.clone();
        move |_| {
            notify.notify_one();
            pending::<hyper::Response<String>>()
        }
    }));

    let mut occupying_connection = TcpStream::connect(address).await.unwrap();
    occupying_connection
        .write_all(b"GET / HTTP/1.1\r\n\r\n")
        .await
        .unwrap();
    request_arrived.notified().await;
    (address.to_string(), occupying_connection)
}

#[tokio::test]
async fn a_write_is_not_executed_and_its_error_names_the_limit() {
    let (full_endpoint, _occupying_connection) = start_full_server().await;
    let client = Client::new(Config::new([full_endpoint])).unwrap();

    let error = client.put(PutRequest::default()).await.unwrap_err();
    // `NoQuorum` also means that no endpoint could be reached. The request was not executed.
    assert!(matches!(error, Error::NoQuorum { .. }), "{error:?}");
    assert!(
        error.to_string().ends_with(": too many connections)"),
        "{error}"
    );
}

#[tokio::test]
async fn a_write_goes_to_the_next_endpoint() {
    let (full_endpoint, _occupying_connection) = start_full_server().await;
    // With an empty script, the server responds to every request.
    let healthy = ScriptedServer::start([]).await;
    let client = Client::new(Config::new([full_endpoint, healthy.endpoint()])).unwrap();

    client.put(PutRequest::default()).await.unwrap();
    assert_eq!(healthy.request_count(), 1);
}
