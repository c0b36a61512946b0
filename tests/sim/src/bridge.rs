//! Connects the client library, with which a standby follows another cluster, to the simulated
//! network. The library needs a stream of bytes, while the network carries calls, so an HTTP/2
//! server in memory stands between them.

use std::sync::Arc;

use http::Request;
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_client::Client;
use tonic::body::Body;
use tower::ServiceExt;

use crate::net::{Net, Process};

const BUFFER_BYTES: usize = 64 << 10;

/// Routes the client's requests through the simulated network, with the simulated `process` as
/// their sender.
pub(crate) fn attach(client: &Client, net: Arc<Net>, process: Process) {
    kv_client::internals::set_connector(client, move |host| {
        let transport = net.client_in_process(process, host);
        let service = service_fn(move |request: Request<Incoming>| {
            transport.clone().oneshot(request.map(Body::new))
        });

        let (client_io, server_io) = tokio::io::duplex(BUFFER_BYTES);
        let mut server = http2::Builder::new(TokioExecutor::new());
        // The `Date` header would use the real clock, which is not deterministic.
        server.auto_date_header(false);
        tokio::spawn(server.serve_connection(TokioIo::new(server_io), service));
        Box::new(client_io)
    });
}
