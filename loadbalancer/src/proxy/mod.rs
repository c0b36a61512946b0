//! Answers one request: finds its route, and responds from a folder, from the cache or through
//! [`crate::forward`].
//!
//! `Kind::Node` is the listener in front of the storage nodes, and `Kind::Web` the one in front of
//! web apps and other services. The *peer* is the other end of a connection, which may be a trusted
//! proxy, and the *client* is the original sender of a request.

pub(crate) mod listener;
pub(crate) mod service_health;
mod startup;
mod target;
mod write_limit;

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response};
use http_body::Body as _;
use hyper::body::Incoming;

use self::service_health::ServiceHealth;
use self::startup::StartupPeriod;
use self::write_limit::WriteLimit;
use crate::backend::Kind;
use crate::cache::{Cache, CacheLookup, CacheSlot, RecordingBody};
use crate::forward::{self, ClientRequest, StreamShutdown, deliver};
use crate::pool::Pool;
use crate::request::client_info::{AddressRange, ClientInfo};
use crate::request::headers;
use crate::request::replay::ReplayBuffer;
use crate::request::resend::SavedForm;
use crate::request::trace::RequestTrace;
use crate::response::body::ProxyBody;
use crate::response::error::{
    ErrorFormat, ProxyError, error_page_response, error_response, event_source_error_response,
    rate_limited_response,
};
use crate::response::error_page::Advice;
use crate::response::redirect::{redirect_to_https, redirect_to_https_host};
use crate::routes::{RouteTarget, Routes};
use crate::telemetry::access_log::{AccessLog, LoggedBody, PendingLine};

/// Lists the proxies that a request has passed through (RFC 8586).
const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");

/// Passes requests on to the backends of one listener.
#[derive(Debug)]
pub(crate) struct Proxy {
    kind: Kind,
    routes: Arc<Routes>,
    /// Only for web apps and services.
    access_log: Option<Arc<AccessLog>>,
    /// Only for web apps and services.
    cache: Option<Cache>,
    /// Only for web apps and services.
    write_limit: Option<WriteLimit>,
    /// Trusted proxies in front of the balancer.
    trusted_proxies: Vec<AddressRange>,
    /// Whether clients that use plain HTTP are redirected to HTTPS.
    requires_https: bool,
    /// Marks the requests that this balancer has forwarded.
    cdn_loop_id: HeaderValue,
    /// Only for nodes.
    service_health: Option<Arc<ServiceHealth>>,
    /// The first seconds after the start, in which requests wait until their backends are known.
    startup: StartupPeriod,
    shutdown: StreamShutdown,
    /// How long a client may pause in a body that is read ahead.
    upload_timeout: Duration,
}

impl Proxy {
    /// A proxy for the routes of a listener.
    #[must_use]
    pub(crate) fn new(
        kind: Kind,
        routes: Arc<Routes>,
        access_log: Option<Arc<AccessLog>>,
        requires_https: bool,
        upload_timeout: Duration,
    ) -> Self {
        let id = HeaderValue::from_str(&format!("quorate-{:016x}", rand::random::<u64>()));
        Proxy {
            kind,
            routes,
            access_log: access_log.filter(|_| kind == Kind::Web),
            cache: None,
            write_limit: None,
            trusted_proxies: Vec::new(),
            requires_https,
            cdn_loop_id: id.expect("visible characters"),
            service_health: None,
            startup: StartupPeriod::start(),
            shutdown: StreamShutdown::default(),
            upload_timeout,
        }
    }

    /// Turns the cache on or off. Responses of nodes are never cached.
    #[must_use]
    pub(crate) fn with_cache(self, is_enabled: bool) -> Self {
        let cache = (is_enabled && self.kind == Kind::Web).then(Cache::default);
        Proxy { cache, ..self }
    }

    /// Limits the writes of each client. Clients of nodes are never limited in this way.
    #[must_use]
    pub(crate) fn with_write_limit(self, writes_per_minute: Option<NonZeroU32>) -> Self {
        let writes_per_minute = writes_per_minute.filter(|_| self.kind == Kind::Web);
        Proxy {
            write_limit: writes_per_minute.map(WriteLimit::new),
            ..self
        }
    }

    /// Answers the console's question about the health of services, if this is the listener of the
    /// nodes.
    #[must_use]
    pub(crate) fn with_service_health(self, health: &Arc<ServiceHealth>) -> Self {
        let service_health = (self.kind == Kind::Node).then(|| Arc::clone(health));
        Proxy {
            service_health,
            ..self
        }
    }

    /// Trusts the forwarding headers of these proxies.
    #[must_use]
    pub(crate) fn with_trusted_proxies(self, trusted_proxies: Vec<AddressRange>) -> Self {
        Proxy {
            trusted_proxies,
            ..self
        }
    }

    /// Ends the requests that may never finish, such as watches.
    pub(crate) fn end_streams(&self) {
        self.shutdown.streams.cancel();
    }

    /// Ends each WebSocket of a service at its next pause.
    pub(crate) fn end_idle_tunnels(&self) {
        self.shutdown.idle_tunnels.cancel();
    }

    /// Answers one request. Requests on the web listener get an id and a line in the access log;
    /// clients of storage nodes do their own tracing.
    pub(crate) async fn handle(
        &self,
        mut request: Request<Incoming>,
        peer: &ClientInfo,
    ) -> Response<LoggedBody<RecordingBody<ProxyBody>>> {
        peer.record_request(request.headers());
        let forwarded_client = peer.forwarded_client(request.headers(), &self.trusted_proxies);
        if self.kind == Kind::Node {
            // Nodes treat the last address in `X-Forwarded-For` as the client, so the chain of
            // proxies is left out. Their clients do not follow redirects, so only the direct
            // connection decides whether the request counts as secure.
            let client = forwarded_client.map(|client| client.without_proxies(peer.is_secure));
            return self
                .route_request(request, client.as_ref().unwrap_or(peer))
                .await
                .map(LoggedBody::passthrough);
        }

        let client = forwarded_client.as_ref().unwrap_or(peer);
        let trace = RequestTrace::start(&mut request, client);
        let pending_log_line = self
            .access_log
            .clone()
            .map(|log| Box::new(PendingLine::new(log, &request, client.ip, trace.id())));

        // An announced address can lead back to this balancer, possibly through another one.
        let is_loop = request.headers().get_all(CDN_LOOP).iter().any(|line| {
            // Proxies may join the lines of a list. Its elements can have any bytes.
            let mut elements = line.as_bytes().split(|byte| *byte == b',');
            elements.any(|element| element.trim_ascii() == self.cdn_loop_id.as_bytes())
        });
        request
            .headers_mut()
            .append(CDN_LOOP, self.cdn_loop_id.clone());
        let mut response = if is_loop {
            error_response(ProxyError::Loop, self.kind, ErrorFormat::Json)
                .map(RecordingBody::passthrough)
        } else {
            self.route_request(request, client).await
        };

        trace.finish(&mut response);
        match pending_log_line {
            Some(pending_log_line) => pending_log_line.wrap_response(response),
            None => response.map(LoggedBody::passthrough),
        }
    }

    async fn route_request(
        &self,
        request: Request<Incoming>,
        client: &ClientInfo,
    ) -> Response<RecordingBody<ProxyBody>> {
        let (mut parts, body) = request.into_parts();
        let format = ErrorFormat::from_request(&parts);

        // Wait for the routes first, because normalizing the path depends on them too.
        if self.kind == Kind::Web && !self.startup.is_over() {
            let waiting = self
                .startup
                .wait_for_route(&self.routes, target::routed_path(&parts.uri));
            Box::pin(self.shutdown.streams.run_until_cancelled(waiting)).await;
        }

        if let Some(response) = self.reject_or_normalize(&mut parts, format, client) {
            return response.map(RecordingBody::passthrough);
        }
        if let Some(health) = &self.service_health
            && parts.method == Method::GET
            && parts.uri.path() == service_health::PATH
        {
            return health.respond().map(RecordingBody::passthrough);
        }

        let are_routes_loading = self.routes.is_loading();
        let result = match self.routes.find(target::routed_path(&parts.uri)) {
            Some(RouteTarget::Pool(pool)) => {
                return self
                    .serve_from_pool(&pool, &parts, body, format, client)
                    .await;
            }
            // In a box, because every request would otherwise need room for this future.
            Some(RouteTarget::Files(files)) => Box::pin(files.serve(&parts)).await,
            None => Err(ProxyError::NoRoute),
        };

        let response = match result {
            Ok(response) => response,
            // The path may belong to a service whose route is not loaded yet. A client would take
            // status 404 to mean that its order, for example, does not exist.
            Err(ProxyError::NoRoute | ProxyError::NoFile | ProxyError::FileMethodNotAllowed)
                if are_routes_loading =>
            {
                let body = ReplayBuffer::new(body, parts.version);
                Box::pin(self.delivery_error_response(
                    ProxyError::NotExecuted,
                    &parts,
                    &body,
                    format,
                ))
                .await
            }
            Err(error) => error_response(error, self.kind, format),
        };
        response.map(RecordingBody::passthrough)
    }

    /// Returns a redirect or an error if the request must not be routed. Otherwise returns `None`,
    /// and on the web listener normalizes the path in `parts`.
    fn reject_or_normalize(
        &self,
        parts: &mut Parts,
        format: ErrorFormat,
        client: &ClientInfo,
    ) -> Option<Response<ProxyBody>> {
        if self.requires_https && !client.is_secure {
            // This listener accepts both HTTP and HTTPS, so the port stays the same.
            let https_port = None;
            return Some(match client.forwarded_host() {
                Some(host) => redirect_to_https_host(Some(host.as_bytes()), &parts.uri, https_port),
                None => redirect_to_https(&parts.uri, &parts.headers, https_port),
            });
        }

        if let Some(response) = forward::reject_unsupported(parts, self.kind, format) {
            return Some(response);
        }
        // The paths of nodes contain keys, in which dots and slashes mean nothing.
        if self.kind == Kind::Node {
            return None;
        }

        let error = target::normalize(parts, &self.routes).err()?;
        Some(error_response(error, self.kind, format))
    }

    /// The response to a request that no backend has answered. A browser gets a way to try again.
    async fn delivery_error_response(
        &self,
        error: ProxyError,
        parts: &Parts,
        body: &ReplayBuffer,
        format: ErrorFormat,
    ) -> Response<ProxyBody> {
        if self.kind == Kind::Node && headers::is_event_source(parts) {
            return event_source_error_response(error);
        }
        // Only browsers get a page, and a body that could not be read cannot be sent again.
        if format != ErrorFormat::Html || error == ProxyError::BadBody {
            return error_response(error, self.kind, format);
        }
        if parts.method == Method::GET {
            return error_page_response(error, self.kind, &Advice::FollowLink);
        }

        let may_be_executed = error.is_unanswered();
        if self.kind == Kind::Web
            && let Some(form) = SavedForm::read(parts, body, may_be_executed).await
        {
            return error_page_response(error, self.kind, &Advice::Resend(form));
        }
        error_response(error, self.kind, format)
    }

    /// Answers a request from the cache, or with the response of one of the pool's backends.
    async fn serve_from_pool(
        &self,
        pool: &Pool,
        parts: &Parts,
        body: Incoming,
        format: ErrorFormat,
        client: &ClientInfo,
    ) -> Response<RecordingBody<ProxyBody>> {
        let started = Instant::now();
        let has_body = !body.is_end_stream();
        let body = ReplayBuffer::new(body, parts.version);
        if let Some(limit) = &self.write_limit
            && let Err(wait) = limit.admit(client.ip, parts, &body).await
        {
            let rejection = Box::pin(reject_write(pool, wait, parts, &body, format));
            return rejection.await.map(RecordingBody::passthrough);
        }

        let is_buffered = has_body && self.kind == Kind::Web && format != ErrorFormat::Grpc;
        if is_buffered && !body.read_ahead(self.upload_timeout).await {
            return error_response(ProxyError::BadBody, self.kind, format)
                .map(RecordingBody::passthrough);
        }

        let lookup = CacheLookup {
            pool_id: pool.id,
            request: parts,
            client_info: client,
        };
        let cache = self.cache.as_ref().filter(|_| format != ErrorFormat::Grpc);
        // The slot serves or stores a page, or invalidates it after a write. It is `None` if the
        // request does not concern the cache.
        let mut slot = cache.and_then(|cache| cache.slot(lookup, has_body));
        if let Some(response) = slot.as_mut().and_then(CacheSlot::get) {
            pool.totals.requests.fetch_add(1, Relaxed);
            pool.totals.cached.fetch_add(1, Relaxed);
            return response.map(|body| RecordingBody::passthrough(ProxyBody::from_bytes(body)));
        }

        let mut request = ClientRequest::new(pool, parts, client, &body, format, &self.shutdown);
        // `deliver` describes its last attempt here, for the access log.
        let mut last_attempt = None;
        let mut response = match deliver(pool, &mut request, &mut last_attempt).await {
            Ok(mut response) => {
                let elapsed = started.elapsed();
                pool.totals.duration.observe(elapsed);
                if self.kind == Kind::Node && format != ErrorFormat::Grpc {
                    headers::add_server_timing(response.headers_mut(), elapsed);
                }
                match slot {
                    Some(slot) => slot.handle_response(response),
                    None => response.map(RecordingBody::passthrough),
                }
            }
            Err(error) => {
                if let Some(slot) = slot {
                    slot.handle_error(error);
                }
                pool.totals.count_error(error, request.is_read_only);
                Box::pin(self.delivery_error_response(error, parts, &body, format))
                    .await
                    .map(RecordingBody::passthrough)
            }
        };

        if let Some(last_attempt) = last_attempt.filter(|_| self.access_log.is_some()) {
            response.extensions_mut().insert(last_attempt);
        }
        response
    }
}

/// Counts and answers a write whose client must wait. A browser gets a page that keeps its form.
async fn reject_write(
    pool: &Pool,
    wait: Duration,
    parts: &Parts,
    body: &ReplayBuffer,
    format: ErrorFormat,
) -> Response<ProxyBody> {
    let is_read_only = false;
    pool.totals.requests.fetch_add(1, Relaxed);
    pool.totals
        .count_error(ProxyError::RateLimited, is_read_only);

    let form = match format {
        ErrorFormat::Html => SavedForm::read_unsent(parts, body).await,
        ErrorFormat::Grpc | ErrorFormat::Json => None,
    };
    rate_limited_response(wait, format, form)
}
