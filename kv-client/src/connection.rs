//! A long-lived HTTP/2 connection to one endpoint.
//!
//! `tonic::transport::Channel` is not used, because it does not tell whether a failed request was
//! sent. Here, connecting and sending are separate steps, and hyper returns requests that it has
//! not sent. That tells writes that can be retried from writes with an unknown outcome.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kv_proto::{
    body::ends_with_its_last_frame,
    internals::{
        hold::{CLIENT_HEADER, CONNECTION_WINDOW_BYTES as HTTP2_WINDOW_BYTES_MAX},
        is_unprocessed_after_goaway,
    },
};
use kv_tls::{Alpn, AnyStream, ClientTls, Corked, notify_on_first_byte};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::body::Body;

use crate::endpoint::Endpoint;
use crate::{Config, Error};

/// Bytes that a server can send ahead for one request. Large enough for fast reads of large ranges;
/// also the most that is buffered for a watch that the application does not read.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The flow-control window of a connection: the most that HTTP/2 allows, so that unread watches do
/// not block other requests. It also keeps a paused watch from closing the connection: h2 0.4.20
/// counts unread frames of less than 256 bytes against a budget that grows with this window, and
/// fails all requests of the connection with `too_many_data_frames` when it is spent. With hyper's
/// default window, about 10,000 small events suffice.
const CONNECTION_WINDOW_BYTES: u32 = HTTP2_WINDOW_BYTES_MAX;
/// The value of the header that identifies this client.
const CLIENT_VERSION: HeaderValue = HeaderValue::from_static(env!("CARGO_PKG_VERSION"));

/// Appended to errors of plaintext connections, which a server that requires TLS just closes.
const HTTPS_HINT: &str = " (does the server require https://?)";

/// Opens a stream to the host with the given name.
type Connector = Box<dyn Fn(&str) -> AnyStream + Send + Sync>;

/// The settings with which connections are opened.
#[derive(Clone)]
pub struct Dialer {
    /// `None` if neither the configuration nor any of its endpoints requires TLS.
    tls: Option<ClientTls>,
    /// Whether to use TLS for endpoints without a scheme.
    tls_by_default: bool,
    pub(crate) config: Arc<Config>,
    /// Replaces the network in a simulation.
    pub(crate) connector: Arc<OnceLock<Connector>>,
    /// The value of `X-Forwarded-For` in every request.
    pub(crate) forwarded_for: Arc<OnceLock<HeaderValue>>,
}

impl std::fmt::Debug for Dialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

impl Dialer {
    /// Loads the certificates if the configuration or one of its endpoints requires TLS.
    ///
    /// # Errors
    /// [`Error::Tls`] if the certificates cannot be used.
    pub fn new(config: &Config) -> Result<Dialer, Error> {
        let tls_by_default = config.tls.is_configured();
        let mut needs_tls = tls_by_default;
        for endpoint in &config.endpoints {
            needs_tls |= Endpoint::parse(endpoint)?.has_https_scheme();
        }

        Ok(Dialer {
            tls: needs_tls.then(|| config.tls.load()).transpose()?,
            tls_by_default,
            config: Arc::new(config.clone()),
            connector: Arc::default(),
            forwarded_for: Arc::default(),
        })
    }
}

/// A connection that is opened when first used, and reopened if it breaks.
pub struct Connection {
    endpoint: Endpoint,
    /// If set, the host of the endpoint is not resolved, and only names the certificate.
    address: Option<SocketAddr>,
    dialer: Dialer,
    sender: Mutex<Option<SendRequest<Body>>>,
    /// Held while dialling, so that concurrent requests wait for the same connection.
    dial_lock: tokio::sync::Mutex<()>,
    login_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Why there is no connection. Nothing was sent.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct DialError(String);

impl DialError {
    /// Errors of the operating system are reduced to their kind. Others, such as an unknown host
    /// name, keep their text.
    fn from_io(error: std::io::Error) -> DialError {
        DialError(match error.raw_os_error() {
            Some(_) => error.kind().to_string(),
            None => error.to_string(),
        })
    }
}

impl Connection {
    /// Does not connect yet.
    pub fn new(endpoint: Endpoint, dialer: &Dialer) -> Connection {
        Connection {
            endpoint: endpoint.with_default_tls(dialer.tls_by_default),
            address: None,
            dialer: dialer.clone(),
            sender: Mutex::new(None),
            dial_lock: tokio::sync::Mutex::new(()),
            login_lock: Arc::default(),
        }
    }

    /// Connects to this address, whatever the host of the endpoint resolves to.
    pub(crate) fn with_address(mut self, address: SocketAddr) -> Connection {
        self.address = Some(address);
        self
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns the open connection, or opens one within the dial timeout.
    pub async fn channel(&self) -> Result<Channel, DialError> {
        if let Some(channel) = self.existing_channel() {
            return Ok(channel);
        }

        let dial = async {
            let _dial_guard = self.dial_lock.lock().await;
            match self.existing_channel() {
                Some(channel) => Ok(channel),
                None => self.dial().await,
            }
        };
        match tokio::time::timeout(self.dialer.config.dial_timeout, dial).await {
            Ok(result) => result,
            Err(_) => Err(DialError(format!(
                "no connection within {:?}",
                self.dialer.config.dial_timeout
            ))),
        }
    }

    fn existing_channel(&self) -> Option<Channel> {
        let sender = self.sender.lock().unwrap_or_else(PoisonError::into_inner);
        match &*sender {
            Some(sender) if !sender.is_closed() => Some(self.new_channel(sender.clone())),
            _ => None,
        }
    }

    // Boxed, so that hyper's client is compiled here and not in every program.
    fn dial(&self) -> BoxFuture<'_, Result<Channel, DialError>> {
        Box::pin(self.dial_unboxed())
    }

    async fn dial_unboxed(&self) -> Result<Channel, DialError> {
        if let Some(connect) = self.dialer.connector.get() {
            let (stream, first_byte) = notify_on_first_byte(connect(&self.endpoint.host));
            return self.start_http2(Box::new(stream), first_byte).await;
        }

        let stream = self.connect_tcp().await.map_err(DialError::from_io)?;
        stream.set_nodelay(true).map_err(DialError::from_io)?;
        if !self.endpoint.is_tls() {
            let (stream, first_byte) = notify_on_first_byte(stream);
            return self.start_http2(Box::new(stream), first_byte).await;
        }

        let Some(tls) = &self.dialer.tls else {
            return Err(DialError(
                "TLS is not configured: use --cacert, or https:// in --endpoints".to_owned(),
            ));
        };
        let stream = tls
            .connect(stream, &self.endpoint.host, Alpn::Http2)
            .await
            .map_err(DialError::from_io)?;
        let (stream, first_byte) = notify_on_first_byte(stream);
        self.start_http2(Box::new(stream), first_byte).await
    }

    /// Connects to the first address of the host that responds. An attempt hangs if the machine is
    /// down, so the remaining dial timeout is divided evenly among the remaining addresses.
    async fn connect_tcp(&self) -> io::Result<TcpStream> {
        if let Some(address) = self.address {
            return TcpStream::connect(address).await;
        }

        let started = Instant::now();
        let addresses: Vec<_> = lookup_host((self.endpoint.host.as_str(), self.endpoint.port))
            .await?
            .collect();

        let mut last_error = io::Error::other("the host has no address");
        let address_count = addresses.len();
        for (index, address) in addresses.into_iter().enumerate() {
            let addresses_left = (address_count - index) as u32;
            let address_timeout = self
                .dialer
                .config
                .dial_timeout
                .saturating_sub(started.elapsed())
                / addresses_left;
            match tokio::time::timeout(address_timeout, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last_error = error,
                Err(_) => {
                    let text =
                        format!("no connection within {:?}", self.dialer.config.dial_timeout);
                    last_error = io::Error::other(text);
                }
            }
        }

        Err(last_error)
    }

    /// Starts HTTP/2 on a stream, and waits for its first byte, which every server sends at once.
    /// Until then, the server may hang, although its system has accepted the connection, or still
    /// reject our certificate. The outcome of a request sent before that would be unknown.
    async fn start_http2(
        &self,
        stream: AnyStream,
        first_byte: oneshot::Receiver<io::Result<()>>,
    ) -> Result<Channel, DialError> {
        let (sender, connection) = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(self.dialer.config.keep_alive_interval)
            .keep_alive_timeout(self.dialer.config.keep_alive_timeout)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            // No limit: h2 also counts responses to requests that were given up, such as slow
            // reads, over the life of a connection. At the limit it closes the connection, and the
            // outcome of the writes on it would be unknown.
            .max_local_error_reset_streams(None::<usize>)
            // `Corked` briefly delays the headers of a request, to send them with its body.
            .handshake(TokioIo::new(Corked::new(stream)))
            .await
            .map_err(|error| DialError(format_error_chain(&error)))?;

        let endpoint_name = self.endpoint.to_string();
        // The task ends when the last sender is dropped or the connection breaks. Requests in
        // flight get their own errors, so this one is only logged.
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(
                    endpoint = endpoint_name,
                    error = format_error_chain(&error),
                    "connection ended"
                );
            }
        });

        let reason = match first_byte.await {
            Ok(Ok(())) => {
                // Publish the sender only now, because concurrent requests use it at once.
                *self.sender.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender.clone());
                return Ok(self.new_channel(sender));
            }
            Ok(Err(reason)) => reason.to_string(),
            Err(_) => "the connection was closed".to_owned(),
        };
        Err(DialError(if self.endpoint.is_tls() {
            format!("TLS: {reason}")
        } else {
            format!("{reason}{HTTPS_HINT}")
        }))
    }

    fn new_channel(&self, sender: SendRequest<Body>) -> Channel {
        Channel {
            sender,
            origin: self.endpoint.origin.clone(),
            token: self.dialer.config.token.clone(),
            forwarded_for: self.dialer.forwarded_for.get().cloned(),
            config: Arc::clone(&self.dialer.config),
            login_lock: Arc::clone(&self.login_lock),
        }
    }
}

/// The transport of the generated tonic clients.
#[derive(Clone)]
pub struct Channel {
    sender: SendRequest<Body>,
    /// Scheme, host and port of its requests.
    pub origin: Uri,
    /// The authentication token, sent with every request.
    token: Option<HeaderValue>,
    forwarded_for: Option<HeaderValue>,
    pub(crate) config: Arc<Config>,
    /// Held while logging in at this server, so that concurrent requests wait for the same token.
    /// Each server has its own lock, so that an unresponsive one does not block logins elsewhere.
    pub(crate) login_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Channel {
    pub(crate) fn with_token(self, token: Option<HeaderValue>) -> Channel {
        Channel { token, ..self }
    }

    pub(crate) fn token(&self) -> Option<HeaderValue> {
        self.token.clone()
    }

    /// Sends a request that is not gRPC.
    pub(crate) async fn send_http(
        mut self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, SendError> {
        self.send(request).await
    }

    fn send(
        &mut self,
        mut request: Request<Body>,
    ) -> impl Future<Output = Result<Response<Incoming>, SendError>> + Send + use<> {
        request.headers_mut().insert(CLIENT_HEADER, CLIENT_VERSION);
        if let Some(token) = &self.token {
            request.headers_mut().insert(TOKEN_HEADER, token.clone());
        }
        if let Some(address) = &self.forwarded_for {
            request
                .headers_mut()
                .insert("x-forwarded-for", address.clone());
        }

        let hint = match self.origin.scheme_str() {
            Some("https") => "",
            _ => HTTPS_HINT,
        };
        let pending_response = self.sender.try_send_request(request);
        async move {
            pending_response
                .await
                .map_err(|error| match error.message() {
                    // hyper returns the request as the error's "message" if it has not sent it.
                    Some(_) => SendError::NotSent(error.into_error(), hint),
                    // The server shut the connection down before it processed the request.
                    None if is_unprocessed_after_goaway(error.error()) => {
                        SendError::Refused(error.into_error())
                    }
                    None => SendError::ConnectionLost(error.into_error()),
                })
        }
    }
}

/// etcd's metadata key for the token.
const TOKEN_HEADER: &str = "token";

/// Why a request got no response.
// Deliberately without a source: tonic would derive its own status code from it.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// The request was not sent. The text is a hint for the user.
    #[error("not sent: {}{}", format_error_chain(.0), .1)]
    NotSent(hyper::Error, &'static str),
    /// The server did not process it, for example because it is shutting down.
    #[error("refused by the server: {}", format_error_chain(.0))]
    Refused(hyper::Error),
    /// The request may have reached the server.
    #[error("connection lost: {}", format_error_chain(.0))]
    ConnectionLost(hyper::Error),
    /// The server does not speak gRPC.
    #[error("this is not a store's client port (HTTP status {})", .0.as_u16())]
    NotGrpc(StatusCode),
}

impl tower::Service<Request<Body>> for Channel {
    type Response = Response<Incoming>;
    type Error = SendError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, SendError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // Ending the stream with the last data frame saves an empty frame, and so a packet.
        let pending_response = self.send(request.map(ends_with_its_last_frame));
        Box::pin(async move {
            let response = pending_response.await?;
            if is_grpc(&response) {
                Ok(response)
            } else {
                Err(SendError::NotGrpc(response.status()))
            }
        })
    }
}

/// Whether a response is gRPC. Without this check, tonic would take the first byte of a web page
/// for a gRPC flag.
fn is_grpc<B>(response: &Response<B>) -> bool {
    let content_type = response
        .headers()
        .get(CONTENT_TYPE)
        .map_or(&[][..], |value| value.as_bytes());
    // If a proxy sends a gRPC status along with an HTTP error, the gRPC status counts.
    response.headers().contains_key("grpc-status")
        || (response.status() == StatusCode::OK && content_type.starts_with(b"application/grpc"))
}

/// An error with its causes. hyper's own text contains only the outermost.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}
