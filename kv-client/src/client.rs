//! The client, and how its calls are sent.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::HeaderValue;
use kv_proto::Call;
use prost::Message;
use tonic::Code;

use crate::auth::Auth;
use crate::call::EncodedRequest;
use crate::connection::{Connection, Dialer};
use crate::endpoint::Endpoint;
use crate::failover::{self, Timeouts};
use crate::password_file::PasswordFile;
use crate::pending_releases::PendingReleases;
use crate::pool::EndpointPool;
use crate::{Config, Error};

/// How many connections to endpoints outside the configuration are kept, for calls like
/// [`Client::status`] for a member from the member list. Beyond this limit, a connection serves
/// only one call.
const EXTRA_CONNECTIONS_MAX: usize = 64;

/// A client of a cluster. It connects when first used. Clones are cheap and share the connections.
///
/// Requires a tokio runtime. Dropping the future of a call cancels it; a cancelled write may still
/// have been executed.
///
/// | task | start with |
/// | --- | --- |
/// | get, put, list and delete | [`Client::keys`] |
/// | change several keys at once | [`Client::transaction`] |
/// | locks and elections | [`Client::mutex`], [`Client::election`] |
/// | react to changes | [`Client::follow`], [`Client::watch`] |
/// | keys that end with a process | [`Client::lease`] |
/// | values in JSON | [`Documents`](crate::Documents) |
/// | every option of etcd's API | [`Client::range`], [`Client::put`], [`Client::delete_range`], [`Client::txn`] |
///
/// The methods after those administer users, members, backups and the history.
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
}

struct ClientInner {
    pool: EndpointPool,
    timeouts: Timeouts,
    dialer: Dialer,
    extra_connections: Mutex<HashMap<String, Arc<Connection>>>,
    pending_releases: PendingReleases,
}

/// Makes a client and its clones call `connect` instead of opening TCP or TLS connections, for
/// tests and simulations. `connect` gets the host of an endpoint.
///
/// # Panics
/// If a connector was set before.
pub fn set_connector(
    client: &Client,
    connect: impl Fn(&str) -> kv_tls::AnyStream + Send + Sync + 'static,
) {
    let result = client.inner.dialer.connector.set(Box::new(connect));
    assert!(result.is_ok(), "a client has one way to connect");
}

/// Makes nodes record this IP address as the author of what a client and its clones write.
///
/// # Panics
/// If an address was set before, or this one is not a valid header value.
pub fn set_forwarded_for(client: &Client, address: &'static str) {
    let header = HeaderValue::from_static(address);
    let result = client.inner.dialer.forwarded_for.set(header);
    assert!(result.is_ok(), "a client has one address");
}

/// Makes a client and its clones read this file whenever their password is rejected. Does nothing
/// with `None`.
///
/// # Panics
/// If a file was set before.
pub fn set_password_file(client: &Client, file: Option<PasswordFile>) {
    if let Some(file) = file {
        let result = client.pool().auth().password_file.set(file);
        assert!(result.is_ok(), "a client has one password file");
    }
}

/// A client of the one node at `address`, which shares the settings and the token of `client`.
/// `endpoint` says whether to use TLS, and for which name.
///
/// # Errors
/// [`Error::InvalidEndpoint`].
pub fn single_node_client(
    client: &Client,
    endpoint: &str,
    address: SocketAddr,
) -> Result<Client, Error> {
    let connection =
        Connection::new(Endpoint::parse(endpoint)?, &client.inner.dialer).with_address(address);
    let auth = Arc::clone(client.pool().auth());
    Ok(client.clone_with_pool(EndpointPool::new(vec![Arc::new(connection)], auth)))
}

/// Returns a client with the same connections but no credentials, for calls that must work without
/// a quorum. A login needs a quorum, even if authentication is disabled.
pub fn client_without_credentials(client: &Client) -> Client {
    let connections = client.pool().connections().cloned().collect();
    let credentials = None;
    client.clone_with_pool(EndpointPool::new(
        connections,
        Arc::new(Auth::new(credentials)),
    ))
}

/// Whether the client was configured with this endpoint.
pub fn has_endpoint(client: &Client, host: &str, port: u16) -> bool {
    let mut endpoints = client
        .pool()
        .connections()
        .map(|connection| connection.endpoint());
    endpoints.any(|endpoint| endpoint.host == host && endpoint.port == port)
}

impl Client {
    /// Creates a client for the endpoints in `config`, without connecting yet.
    ///
    /// # Errors
    /// [`Error::InvalidEndpoint`] if there is no endpoint or one is malformed, [`Error::Tls`] if
    /// certificates cannot be used.
    pub fn new(config: Config) -> Result<Client, Error> {
        let dialer = Dialer::new(&config)?;
        let mut connections = Vec::new();
        for endpoint in &config.endpoints {
            let endpoint = Endpoint::parse(endpoint)?;
            connections.push(Arc::new(Connection::new(endpoint, &dialer)));
        }
        if connections.is_empty() {
            let reason = "at least one HOST:PORT is required".to_owned();
            return Err(Error::InvalidEndpoint {
                endpoint: String::new(),
                reason,
            });
        }

        let timeouts = Timeouts {
            dial: config.dial_timeout,
            request: config.request_timeout,
        };
        let pool = EndpointPool::new(connections, Arc::new(Auth::new(config.credentials)));
        let extra_connections = Mutex::default();
        Ok(Client {
            inner: Arc::new(ClientInner {
                pool,
                timeouts,
                dialer,
                extra_connections,
                pending_releases: PendingReleases::default(),
            }),
        })
    }

    fn clone_with_pool(&self, pool: EndpointPool) -> Client {
        Client {
            inner: Arc::new(ClientInner {
                pool,
                timeouts: self.inner.timeouts,
                dialer: self.inner.dialer.clone(),
                extra_connections: Mutex::default(),
                pending_releases: PendingReleases::default(),
            }),
        }
    }

    pub(crate) fn config(&self) -> &Config {
        &self.inner.dialer.config
    }

    pub(crate) fn pool(&self) -> &EndpointPool {
        &self.inner.pool
    }

    pub(crate) fn pending_releases(&self) -> &PendingReleases {
        &self.inner.pending_releases
    }

    pub(crate) fn timeouts(&self) -> Timeouts {
        self.inner.timeouts
    }

    /// The connection to an endpoint, shared with the pool if the endpoint is in it.
    pub(crate) fn connection_to(&self, endpoint_text: &str) -> Result<Arc<Connection>, Error> {
        let endpoint = Endpoint::parse(endpoint_text)?;
        for connection in self.inner.pool.connections() {
            if *connection.endpoint() == endpoint {
                return Ok(connection.clone());
            }
        }

        let mut extra_connections = self
            .inner
            .extra_connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(cached) = extra_connections.get(endpoint_text) {
            return Ok(cached.clone());
        }

        let connection = Arc::new(Connection::new(endpoint, &self.inner.dialer));
        if extra_connections.len() < EXTRA_CONNECTIONS_MAX {
            extra_connections.insert(endpoint_text.to_owned(), connection.clone());
        }
        Ok(connection)
    }
}

/// All calls go through these methods. The futures of encoded calls are boxed, so that the code
/// that sends them is compiled in this crate and not in every crate that uses it.
impl Client {
    /// Sends a read. Tries other endpoints until one responds. With `needs_leader`, a member
    /// without a leader rejects it at once.
    pub(crate) async fn read<C: Call>(
        &self,
        request: &C,
        needs_leader: bool,
    ) -> Result<C::Response, Error> {
        let response = self
            .read_encoded(EncodedRequest::new(request, needs_leader))
            .await?;
        C::Response::decode(response).map_err(invalid_response_error)
    }

    fn read_encoded(&self, request: EncodedRequest) -> BoxFuture<'_, Result<Bytes, Error>> {
        let call = move |channel| request.clone().send(channel);
        Box::pin(failover::read(self.pool(), self.timeouts(), call))
    }

    /// Sends a write. Retries only if it was certainly not executed.
    pub(crate) async fn write<C: Call>(&self, request: &C) -> Result<C::Response, Error> {
        let needs_leader = true;
        let response = self
            .write_encoded(EncodedRequest::new(request, needs_leader))
            .await?;
        C::Response::decode(response).map_err(|error| Error::OutcomeUnknown {
            message: format!("cannot decode the response: {error}"),
        })
    }

    fn write_encoded(&self, request: EncodedRequest) -> BoxFuture<'_, Result<Bytes, Error>> {
        let call = move |channel| request.clone().send(channel);
        Box::pin(failover::write(self.pool(), self.timeouts(), call))
    }

    /// Sends a request to one endpoint only.
    pub(crate) async fn call_single_endpoint<C: Call>(
        &self,
        endpoint: &str,
        request: &C,
    ) -> Result<C::Response, Error> {
        let needs_leader = false;
        let request = EncodedRequest::new(request, needs_leader);
        let response = self.call_single_endpoint_encoded(endpoint, request).await?;
        C::Response::decode(response).map_err(invalid_response_error)
    }

    fn call_single_endpoint_encoded<'a>(
        &'a self,
        endpoint: &'a str,
        request: EncodedRequest,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            let connection = self.connection_to(endpoint)?;
            let call = |channel| request.clone().send(channel);
            failover::read_from_endpoint(self.pool(), &connection, self.timeouts(), call).await
        })
    }
}

fn invalid_response_error(error: prost::DecodeError) -> Error {
    Error::Rejected {
        code: Code::Internal,
        message: format!("cannot decode the response: {error}"),
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let endpoints = self
            .pool()
            .connections()
            .map(|connection| connection.endpoint().to_string());
        f.debug_list().entries(endpoints).finish()
    }
}
