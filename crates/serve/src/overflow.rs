//! Handles connections that arrive while the connection limit is reached.
//!
//! etcd leaves such connections in the kernel's queue. gRPC libraries then use their other
//! endpoints, or wait until a connection becomes free, and no call fails. An immediate refusal
//! would fail calls, and would make grpc-go reconnect without a pause. So a few connections are
//! accepted above the limit, and the rest stay in the kernel's queue:
//!
//! | client | treatment |
//! | --- | --- |
//! | HTTP/1.1 | status 503, with a page for browsers and JSON for others |
//! | Quorate's client or balancer, which tries other endpoints | GOAWAY at its first request |
//! | any other HTTP/2 client | no SETTINGS until a connection is free; GOAWAY if none is in time |
//!
//! The GOAWAY frame names the cause, and states that no request was processed.

use std::{future::pending, io, net::IpAddr, sync::Arc, time::Duration};

use kv_proto::internals::messages;
use kv_tls::AnyStream;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{sleep, timeout},
};

use crate::{
    clients::{Clients, Connection},
    frames,
    linger::discard_input,
    response::http1_too_many_connections,
    sniff::{SniffedStream, sniff},
};

/// How long a client above the limit may take for each step, such as the TLS handshake.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client waits for a free connection. gRPC libraries give up connecting after 20 s.
const CONNECTION_WAIT_MAX: Duration = Duration::from_secs(19);
/// How often a waiting client checks for a free connection.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The server stops reading from a waiting client after this many bytes.
const RECEIVED_BYTES_MAX: usize = 4 << 10;

/// Returns the stream, with all its input unread, once it is within the limit. Returns `None` if
/// the client was refused.
pub(crate) async fn admit_or_refuse(
    mut stream: AnyStream,
    clients: &Clients,
    address: IpAddr,
) -> io::Result<Option<(AnyStream, Arc<Connection>)>> {
    if let Some(connection) = clients.connect_without_eviction(address) {
        return Ok(Some((stream, connection)));
    }

    let sniffed = timeout(STEP_TIMEOUT, sniff(&mut stream))
        .await
        .ok()
        .transpose()?;
    // A client that has not sent the preface of HTTP/2 in time is treated as an HTTP/1.1 client.
    let is_http2 = sniffed.as_ref().is_some_and(|sniffed| sniffed.is_http2);
    let mut received = sniffed.map(SniffedStream::into_unread).unwrap_or_default();
    if !is_http2 {
        respond_and_close(stream, http1_too_many_connections(&received).as_bytes()).await?;
        return Ok(None);
    }

    tokio::select! {
        biased;
        result = read_until(&mut stream, &mut received, frames::is_from_quorate) => {
            result?;
            refuse_first_request(stream, received).await?;
        }
        connection = wait_for_free_connection(clients, address) => {
            return Ok(Some((Box::new(SniffedStream::new_http2(received.into(), stream)), connection)));
        }
        () = sleep(CONNECTION_WAIT_MAX) => {
            // SETTINGS and GOAWAY are sent in one write, so that the client's gRPC library does not
            // consider the connection ready between the two frames.
            let go_away = frames::encode_goaway(messages::TOO_MANY_CONNECTIONS);
            respond_and_close(stream, &[&frames::DEFAULT_SETTINGS[..], &go_away].concat()).await?;
        }
    }
    Ok(None)
}

async fn wait_for_free_connection(clients: &Clients, address: IpAddr) -> Arc<Connection> {
    loop {
        if let Some(connection) = clients.connect_without_eviction(address) {
            return connection;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Waits for a request before it sends GOAWAY, because hyper reports the reason only to requests
/// that it has sent.
async fn refuse_first_request(mut stream: AnyStream, mut received: Vec<u8>) -> io::Result<()> {
    let request = async {
        stream.write_all(&frames::DEFAULT_SETTINGS).await?;
        stream.flush().await?;
        read_until(&mut stream, &mut received, frames::has_request).await
    };
    // A client that sends no request in time gets the GOAWAY too.
    timeout(STEP_TIMEOUT, request).await.unwrap_or(Ok(()))?;

    respond_and_close(
        stream,
        &frames::encode_goaway(messages::TOO_MANY_CONNECTIONS),
    )
    .await
}

/// Reads until `received` satisfies the condition. If it grows too large first, this stops reading
/// and never returns, so that the caller's timeout decides.
async fn read_until(
    stream: &mut AnyStream,
    received: &mut Vec<u8>,
    condition: fn(&[u8]) -> bool,
) -> io::Result<()> {
    while !condition(received) {
        if received.len() >= RECEIVED_BYTES_MAX {
            return pending().await;
        }
        if stream.read_buf(received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

async fn respond_and_close(mut stream: AnyStream, response: &[u8]) -> io::Result<()> {
    let send = async {
        stream.write_all(response).await?;
        stream.shutdown().await
    };
    timeout(STEP_TIMEOUT, send).await??;

    discard_input(stream).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use bytes::Bytes;
    use http::{Request, Response};
    use tokio::{io::duplex, time::Instant};

    use super::*;
    use crate::clients::RequestGuard;

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    /// A server whose only connection cannot be evicted until the returned request is dropped.
    fn full_server() -> (Clients, RequestGuard) {
        let (connections_max, requests_max) = (1, 100);
        let clients = Clients::new(connections_max, requests_max);
        let request = clients.connect(ADDRESS).unwrap().begin_request().unwrap();
        (clients, request)
    }

    /// Starts a request. Returns the server's end of the connection, and the response.
    async fn start_request(window_bytes: u32) -> (AnyStream, h2::client::ResponseFuture) {
        let (client, server) = duplex(1 << 16);
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(window_bytes);
        let (mut sender, connection) = builder.handshake::<_, Bytes>(client).await.unwrap();
        tokio::spawn(connection);

        let request = Request::get("http://server.test/").body(()).unwrap();
        let end_of_stream = true;
        let (response, _) = sender.send_request(request, end_of_stream).unwrap();
        (Box::new(server), response)
    }

    #[tokio::test(start_paused = true)]
    async fn goaway_names_the_cause_and_is_delayed_only_for_third_party_clients() {
        let (clients, _request) = full_server();
        // Quorate's own clients are recognized by asking for the largest window.
        for (window_bytes, wait) in [
            ((1 << 31) - 1, Duration::ZERO),
            (1 << 20, CONNECTION_WAIT_MAX),
        ] {
            let started = Instant::now();
            let (stream, response) = start_request(window_bytes).await;
            assert!(
                admit_or_refuse(stream, &clients, ADDRESS)
                    .await
                    .unwrap()
                    .is_none()
            );
            assert_eq!(started.elapsed().as_secs(), wait.as_secs());

            let error = response.await.unwrap_err();
            // The GOAWAY must tell the client that its request was not processed.
            assert!(
                kv_proto::internals::is_unprocessed_after_goaway(&error),
                "{error}"
            );
            assert!(
                error.to_string().contains("too many connections"),
                "{error}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_call_is_served_when_a_connection_becomes_free() {
        let (clients, request) = full_server();
        tokio::spawn(async move {
            sleep(CONNECTION_WAIT_MAX / 2).await;
            drop(request);
        });
        let (stream, response) = start_request(1 << 20).await;
        let (stream, _connection) = admit_or_refuse(stream, &clients, ADDRESS)
            .await
            .unwrap()
            .unwrap();

        tokio::spawn(async move {
            let mut server = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((_, mut respond))) = server.accept().await {
                let end_of_stream = true;
                respond
                    .send_response(Response::new(()), end_of_stream)
                    .unwrap();
            }
        });
        assert_eq!(response.await.unwrap().status(), 200);
    }
}
