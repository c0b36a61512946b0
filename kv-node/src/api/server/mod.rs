//! The ports of a node, and limits on the resources that clients can use.
//!
//! Under load, the kernel, HTTP/2, the runtime and allocations take more than half of a node's CPU
//! time. Reducing that much further would need our own HTTP/2 server, which would have to match
//! every security fix of `h2`.
//!
//! | module | contents |
//! | --- | --- |
//! | `request_body` | incomplete requests |
//! | `response_body` | responses that clients have not read yet |
//! | `websocket` | calls over WebSockets |
//! | `memory` | how much memory they may use, and memory that is reserved for a response |
//! | `switch` | routes requests, even before the node is up |
//! | `request_span` | the span of a request |
//!
//! `Clients` limits the connections and requests of ports. A `Sender` describes the remote end of a
//! connection.

pub(crate) mod memory;
mod request_body;
mod request_span;
mod response_body;
pub(crate) mod switch;
mod websocket;

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use axum::response::Response;
use http::{HeaderMap, Request, StatusCode, header::CONTENT_TYPE};
use hyper::body::Incoming;
use kv_serve::{
    Allocation, Clients, FairPool, FileBudget, Listener, LocalListener, Port, RejectionCallback,
    Sender, Timing, bind_host, bind_ipv6_only, client_of,
};
use kv_tls::ServerTls;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tower::Service;

use crate::{
    api::errors::{ApiError, transport},
    consensus::peer::network::caller_id,
    runtime::urls::Listen,
    security::auth::ConnectionInfo,
    telemetry::{
        client_id::ClientId,
        instruments::{Instruments, Limit},
        metrics::TrafficCounters,
        peers,
    },
};
// Whether a port accepts plain connections, TLS, or both.
pub use kv_serve::Security;
// `GRPC_PREFIX_BYTES` is the length of the header of each gRPC message.
pub(crate) use request_body::{GRPC_PREFIX_BYTES, RequestBody};
use request_span::RequestSpan;
pub(crate) use response_body::NextMessageSize;
use response_body::ResponseBody;
pub(crate) use websocket::WebSocketCall;

/// How long clients' requests in progress may continue after shutdown has begun.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// File descriptors reserved for the log, the store and calls to other members; the same number as
/// in etcd.
const RESERVED_FILES: usize = 150;
/// Maximum number of connections from other members.
const MEMBER_CONNECTIONS_MAX: usize = 100;
/// Maximum number of connections to ports that only serve probes and metrics.
const PROBE_CONNECTIONS_MAX: usize = 50;
/// Maximum number of requests in progress from other members.
const MEMBER_REQUESTS_MAX: usize = 1 << 16;
/// HTTP/2 flow-control window for requests from members, which carry log entries and snapshots.
const MEMBER_WINDOW_BYTES: u32 = 8 << 20;
/// Maximum number of client connections, if there are enough file descriptors.
const CLIENT_CONNECTIONS_MAX: usize = 1 << 15;
/// Maximum number of client requests in progress. A request takes at most two of the node's
/// `FEEDS_MAX` watch feeds, the queues through which streams receive events. One client gets at
/// most half of the requests, and thus at most half of the feeds.
const CLIENT_REQUESTS_MAX: usize = crate::watch::FEEDS_MAX / 2;
/// HTTP/2 flow-control window for requests from clients. If a client keeps sending requests without
/// reading the responses, the node buffers up to this much for each of them.
const CLIENT_WINDOW_BYTES: u32 = 64 << 10;

/// Messages up to this size do not count towards the memory limit. Each request has at most one.
pub(crate) const SMALL_MESSAGE_BYTES: usize = 32 << 10;
/// Data that has made no progress for this long can be dropped to free memory.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits shared by all ports of one kind.
#[derive(Clone, Debug)]
pub struct PortLimits {
    clients: Clients,
    window_bytes: u32,
    /// Memory for incomplete requests and unread responses, which clients share fairly.
    memory: FairPool,
    /// The counters for the bytes of a gRPC call with these headers; `None` if it is not counted.
    traffic_counters_for: fn(&HeaderMap) -> Option<Arc<TrafficCounters>>,
}

impl PortLimits {
    /// Limits for untrusted clients. The process can open `files_max` files.
    #[must_use]
    pub(crate) fn for_clients(files_max: usize) -> PortLimits {
        let budget = FileBudget {
            connections_max: CLIENT_CONNECTIONS_MAX,
            per_connection: 1,
            reserved: RESERVED_FILES + MEMBER_CONNECTIONS_MAX + PROBE_CONNECTIONS_MAX,
        };
        PortLimits {
            clients: Clients::new(budget.connection_limit(files_max), CLIENT_REQUESTS_MAX),
            window_bytes: CLIENT_WINDOW_BYTES,
            memory: FairPool::new(memory::message_limit_bytes(), STALL_TIMEOUT),
            traffic_counters_for: |_| Some(TrafficCounters::for_clients()),
        }
    }

    /// The connections within these limits.
    pub(crate) fn clients(&self) -> &Clients {
        &self.clients
    }

    /// Records what these limits reject from now on.
    pub(crate) fn report_rejections(&self, instruments: &Instruments) {
        let recorder = |limit: Limit| -> RejectionCallback {
            let instruments = instruments.clone();
            Box::new(move |address| {
                instruments
                    .rejections()
                    .record(limit, ClientId::Address(address))
            })
        };

        self.clients
            .on_rejected_connection(recorder(Limit::Connections));
        self.clients.on_rejected_request(recorder(Limit::Requests));
        self.memory
            .on_rejected_reservation(recorder(Limit::MessageMemory));
    }

    /// Limits for ports that only serve probes and metrics. They are separate from the clients'
    /// limits: a node with too many clients still works, and a failing probe would restart it.
    #[must_use]
    pub(crate) fn for_probes() -> PortLimits {
        PortLimits {
            clients: Clients::new(PROBE_CONNECTIONS_MAX, PROBE_CONNECTIONS_MAX),
            window_bytes: CLIENT_WINDOW_BYTES,
            memory: FairPool::new(memory::message_limit_bytes(), STALL_TIMEOUT),
            traffic_counters_for: |_| None,
        }
    }

    /// Limits for other members.
    #[must_use]
    pub fn for_members() -> PortLimits {
        PortLimits {
            clients: Clients::new(MEMBER_CONNECTIONS_MAX, MEMBER_REQUESTS_MAX),
            window_bytes: MEMBER_WINDOW_BYTES,
            memory: FairPool::new(memory::message_limit_bytes(), STALL_TIMEOUT),
            traffic_counters_for: |headers| peers::traffic_counters(caller_id(headers)?),
        }
    }
}

/// An address that could not be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {}", listen_error_hint(source, flag))]
pub struct ListenError {
    /// The address.
    pub address: String,
    /// The flag that sets it.
    pub flag: &'static str,
    /// The cause.
    pub source: io::Error,
}

fn listen_error_hint(error: &io::Error, flag: &str) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            format!("stop the process that uses the port, or choose another port with {flag}")
        }
        io::ErrorKind::AddrNotAvailable => {
            format!("this machine has no such address; choose one of its addresses with {flag}")
        }
        _ => format!("choose another address with {flag}"),
    }
}

/// Binds a Unix socket, or all addresses that `host:port` resolves to.
///
/// # Errors
/// When one of them cannot be bound.
pub(crate) async fn listen(
    endpoint: &Listen,
    flag: &'static str,
) -> Result<Vec<Listener>, ListenError> {
    let listen_error = |source| ListenError {
        address: endpoint.address.clone(),
        flag,
        source,
    };

    if endpoint.is_socket {
        let listener = LocalListener::bind(Path::new(&endpoint.address)).await;
        return Ok(vec![Listener::Unix(listener.map_err(listen_error)?)]);
    }

    let listeners = bind_host(&endpoint.address).await.map_err(listen_error)?;
    Ok(listeners.into_iter().map(Listener::from).collect())
}

/// If `listener` is bound to `0.0.0.0`, binds `[::]` at the same port, because in etcd that address
/// includes IPv6. `None` for any other address, or if binding fails.
///
/// Unlike one dual-stack socket, two sockets do not turn the addresses of IPv4 clients into IPv6
/// ones, and also work on a machine without IPv6.
pub(crate) fn bind_ipv6_wildcard(listener: &Listener, flag: &'static str) -> Option<Listener> {
    let Listener::Tcp(listener) = listener else {
        return None;
    };
    let ipv4 = listener
        .local_addr()
        .ok()
        .filter(|address| address.ip() == Ipv4Addr::UNSPECIFIED)?;

    let address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, ipv4.port()));
    let bound = bind_ipv6_only(address);
    match &bound {
        Ok(_) => tracing::info!(
            "{flag}: {ipv4} also accepts IPv6, at {address}; --ipv4-only prevents that"
        ),
        Err(error) => {
            tracing::info!(
                "{flag}: {ipv4} accepts only IPv4, because {address} cannot be used: {error}"
            )
        }
    }
    bound.ok().map(Listener::from)
}

/// The protocol of a port; `None` if it uses TLS and there is no certificate.
pub(crate) fn port_security(endpoint: &Listen, tls: Option<&ServerTls>) -> Option<Security> {
    let (accepts_plain, accepts_tls) = (endpoint.http, endpoint.https);
    Some(match (accepts_plain, accepts_tls) {
        (_, false) => Security::Plain,
        (true, true) => Security::Either(tls?.clone()),
        (false, true) => Security::Tls(tls?.clone()),
    })
}

/// Serves until `stop`, then gives requests in progress `drain_timeout` to finish. All connections
/// are closed when this returns.
pub async fn serve<S>(
    listener: impl Into<Listener>,
    security: Security,
    bounds: PortLimits,
    service: S,
    stop: CancellationToken,
    drain_timeout: Duration,
) where
    S: Service<Request<RequestBody>, Response = Response, Error = Infallible>
        + Clone
        + Send
        + Sync
        + 'static,
    S::Future: Send,
{
    let PortLimits {
        clients,
        window_bytes,
        memory,
        traffic_counters_for,
    } = bounds;
    let port = Port {
        security,
        clients,
        timing: Timing::default(),
        window_bytes,
        stop,
        drain_timeout,
    };

    let new_connection_handler = move |sender: Sender| {
        let service = service.clone();
        let memory = memory.clone();
        // Limits apply per IPv4 address, or per IPv6 /64 network.
        let client = client_of(sender.address.ip());
        move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(ConnectionInfo {
                remote_address: sender.address,
                is_tls: sender.is_secure,
            });
            if let Some(certificate) = &sender.certificate {
                request.extensions_mut().insert(certificate.clone());
            }

            let mut service = service.clone();
            let memory = memory.clone();
            let is_grpc = is_grpc(request.headers());
            let version = request.version();
            let traffic = if is_grpc {
                traffic_counters_for(request.headers())
            } else {
                None
            };
            let span = RequestSpan::start(&request, is_grpc, &sender);

            async move {
                let mut response = match reserve_header_memory(request.headers(), client, &memory) {
                    Ok(_header_memory) => {
                        let request =
                            RequestBody::wrap(request, is_grpc, client, &memory, traffic.clone());
                        let Ok(response) = service.call(request).await;
                        response
                    }
                    Err(status) => status.into_http(),
                };

                // Adds the error name and the outcome to gRPC errors that lack them, such as those
                // of tonic.
                transport::add_missing_metadata(response.headers_mut());
                if let Some(span) = span {
                    span.finish(&response);
                }
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    websocket::register_upgrade(&mut response, client, &memory);
                }
                ResponseBody::wrap(response, is_grpc, client, memory, traffic, version)
            }
        }
    };
    port.serve(listener, new_connection_handler).await;
}

/// Reserves memory for the headers of a request while it is answered, if they are large.
fn reserve_header_memory(
    headers: &HeaderMap,
    client: IpAddr,
    memory: &FairPool,
) -> Result<Option<Allocation>, Status> {
    let bytes: usize = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    if bytes <= SMALL_MESSAGE_BYTES {
        return Ok(None);
    }
    // `place` allocates from the pool, and may evict stalled allocations.
    memory
        .place(client, bytes)
        .map(Some)
        .ok_or_else(out_of_memory)
}

fn is_grpc(headers: &HeaderMap) -> bool {
    headers
        .get(CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// The error if there is no memory for a client's messages, with etcd's text for an overloaded
/// server.
fn out_of_memory() -> Status {
    ApiError::NoMemory.into()
}
