//! Answers one request: finds its route, and responds from a folder, from the cache or through
//! [`crate::forward`].

mod startup;
mod target;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response};
use http_body::Body as _;
use hyper::body::Incoming;
use tokio_util::sync::CancellationToken;

use self::startup::Startup;
use crate::access_log::{AccessLog, Logged, PendingLine};
use crate::answer::{ProxyError, Style, answer, answer_event_source, answer_with_page};
use crate::backend::Kind;
use crate::body::ProxyBody;
use crate::cache::{Asked, Cache, Recorded, Slot};
use crate::error_page::Advice;
use crate::forward::{self, Attempt, deliver};
use crate::headers;
use crate::pool::Pool;
use crate::redirect::{to_https, to_https_at};
use crate::replay::Replay;
use crate::resend::SavedForm;
use crate::routes::{Routes, Target};
use crate::service_health::{self, ServiceHealth};
use crate::traced::Traced;
use crate::visitor::{AddressRange, Visitor};

/// Lists the proxies that a request has passed through (RFC 8586).
const LOOP: HeaderName = HeaderName::from_static("cdn-loop");

/// Passes requests on to the backends of one listener.
#[derive(Debug)]
pub(crate) struct Proxy {
    kind: Kind,
    routes: Arc<Routes>,
    /// Only for web apps and services.
    log: Option<Arc<AccessLog>>,
    /// Only for web apps and services.
    cache: Option<Cache>,
    /// Trusted proxies in front of the balancer.
    proxies: Vec<AddressRange>,
    /// Whether clients that use plain HTTP are redirected to HTTPS.
    is_secure: bool,
    /// Marks the requests that this balancer has forwarded.
    id: HeaderValue,
    /// Only for nodes.
    service_health: Option<Arc<ServiceHealth>>,
    startup: Startup,
    end_streams: CancellationToken,
}

impl Proxy {
    /// A proxy for the routes of a listener.
    #[must_use]
    pub(crate) fn new(
        kind: Kind,
        routes: Arc<Routes>,
        log: Option<Arc<AccessLog>>,
        is_secure: bool,
    ) -> Self {
        let id = HeaderValue::from_str(&format!("quorate-{:016x}", rand::random::<u64>()));
        Proxy {
            kind,
            routes,
            log: log.filter(|_| kind == Kind::Web),
            cache: None,
            proxies: Vec::new(),
            is_secure,
            id: id.expect("visible characters"),
            service_health: None,
            startup: Startup::begin(),
            end_streams: CancellationToken::new(),
        }
    }

    /// Turns the cache on or off. Responses of nodes are never kept.
    #[must_use]
    pub(crate) fn with_cache(self, is_on: bool) -> Self {
        let cache = (is_on && self.kind == Kind::Web).then(Cache::default);
        Proxy { cache, ..self }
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
    pub(crate) fn behind(self, proxies: Vec<AddressRange>) -> Self {
        Proxy { proxies, ..self }
    }

    /// Ends the requests that may never finish, such as watches.
    pub(crate) fn end_streams(&self) {
        self.end_streams.cancel();
    }

    /// Answers one request. Requests on the web listener get an id and a line in the access log;
    /// clients of storage nodes do their own tracing.
    pub(crate) async fn handle(
        &self,
        mut request: Request<Incoming>,
        peer: &Visitor,
    ) -> Response<Logged<Recorded<ProxyBody>>> {
        let client = peer.on_behalf_of(request.headers(), &self.proxies);
        if self.kind == Kind::Node {
            // Nodes take the last address for the client's, and their clients do not follow
            // redirects.
            let client = client.map(|client| Visitor::new(client.ip, peer.is_secure));
            return self
                .answer(request, client.as_ref().unwrap_or(peer))
                .await
                .map(Logged::not);
        }
        let visitor = client.as_ref().unwrap_or(peer);
        let traced = Traced::start(&mut request, visitor);
        let begun = self.log.clone();
        let begun =
            begun.map(|log| Box::new(PendingLine::new(log, &request, visitor.ip, traced.id())));
        // An announced address can lead back to this balancer, possibly through another one.
        let is_loop = request
            .headers()
            .get_all(LOOP)
            .iter()
            .any(|id| *id == self.id);
        request.headers_mut().append(LOOP, self.id.clone());
        let mut response = if is_loop {
            answer(ProxyError::Loop, self.kind, Style::Json).map(Recorded::not)
        } else {
            self.answer(request, visitor).await
        };
        traced.answered(&mut response);
        match begun {
            Some(begun) => begun.answered(response),
            None => response.map(Logged::not),
        }
    }

    async fn answer(
        &self,
        request: Request<Incoming>,
        visitor: &Visitor,
    ) -> Response<Recorded<ProxyBody>> {
        let (mut parts, body) = request.into_parts();
        let style = Style::of(&parts);
        // Before the path is normalized, which depends on the routes too.
        if self.kind == Kind::Web && !self.startup.is_over() {
            let waiting = self
                .startup
                .wait_for_route(&self.routes, target::routed_path(&parts.uri));
            Box::pin(self.end_streams.run_until_cancelled(waiting)).await;
        }

        if let Some(response) = self.refusal(&mut parts, style, visitor) {
            return response.map(Recorded::not);
        }
        if let Some(health) = &self.service_health
            && parts.method == Method::GET
            && parts.uri.path() == service_health::PATH
        {
            return health.answer().map(Recorded::not);
        }
        let is_loading = self.routes.is_loading();
        let result = match self.routes.find(target::routed_path(&parts.uri)) {
            Some(Target::Pool(pool)) => return self.ask(&pool, &parts, body, style, visitor).await,
            // In a box, because every request would otherwise need room for this future.
            Some(Target::Files(files)) => Box::pin(files.serve(&parts)).await,
            None => Err(ProxyError::NoRoute),
        };

        let response = match result {
            Ok(response) => response,
            // A client would take status 404 to mean that its order, for example, does not exist.
            Err(ProxyError::NoRoute | ProxyError::NoFile | ProxyError::NotAllowed)
                if is_loading =>
            {
                let body = Replay::new(body, parts.version);
                Box::pin(self.undelivered(ProxyError::NotExecuted, &parts, &body, style)).await
            }
            Err(error) => answer(error, self.kind, style),
        };
        response.map(Recorded::not)
    }

    /// The response to a request that is not routed. Any other one on the web listener has a
    /// normalized path afterwards.
    fn refusal(
        &self,
        parts: &mut Parts,
        style: Style,
        visitor: &Visitor,
    ) -> Option<Response<ProxyBody>> {
        if self.is_secure && !visitor.is_secure {
            return Some(match visitor.forwarded_host() {
                Some(host) => to_https_at(Some(host.as_bytes()), &parts.uri, None),
                None => to_https(&parts.uri, &parts.headers, None),
            });
        }
        let refusal = forward::refusal(parts, self.kind, style);
        // The paths of nodes contain keys, in which dots and slashes mean nothing.
        if refusal.is_some() || self.kind == Kind::Node {
            return refusal;
        }
        let error = target::normalize(parts, &self.routes).err()?;
        Some(answer(error, self.kind, style))
    }

    /// The response to a request that no backend has answered. A browser gets a way to try again.
    async fn undelivered(
        &self,
        error: ProxyError,
        parts: &Parts,
        body: &Replay,
        style: Style,
    ) -> Response<ProxyBody> {
        if self.kind == Kind::Node && headers::is_event_source(parts) {
            return answer_event_source(error);
        }
        if style != Style::Html || error == ProxyError::BadBody {
            return answer(error, self.kind, style);
        }
        if parts.method == Method::GET {
            return answer_with_page(error, self.kind, &Advice::FollowLink);
        }

        let may_be_executed = matches!(error, ProxyError::Broken | ProxyError::Timeout);
        if self.kind == Kind::Web
            && let Some(form) = SavedForm::read(parts, body, may_be_executed).await
        {
            return answer_with_page(error, self.kind, &Advice::Resend(form));
        }
        answer(error, self.kind, style)
    }

    /// Answers a request from the cache, or with the response of one of the pool's backends.
    async fn ask(
        &self,
        pool: &Pool,
        parts: &Parts,
        body: Incoming,
        style: Style,
        visitor: &Visitor,
    ) -> Response<Recorded<ProxyBody>> {
        let started = Instant::now();
        let asked = Asked {
            pool: pool.id,
            request: parts,
            visitor,
        };
        let cache = self.cache.as_ref().filter(|_| style != Style::Grpc);
        let mut slot = cache.and_then(|cache| cache.slot(asked, !body.is_end_stream()));
        if let Some(response) = slot.as_mut().and_then(Slot::get) {
            pool.totals.requests.fetch_add(1, Relaxed);
            pool.totals.cached.fetch_add(1, Relaxed);
            return response.map(|body| Recorded::not(ProxyBody::own(body)));
        }

        let body = Replay::new(body, parts.version);
        let attempt = Attempt::new(pool, parts, visitor, &body, style, &self.end_streams);
        let is_read_only = attempt.is_read_only;
        let mut served = None;
        let mut response = match deliver(pool, attempt, &mut served).await {
            Ok(mut response) => {
                let took = started.elapsed();
                pool.totals.duration.observe(took);
                if self.kind == Kind::Node && style != Style::Grpc {
                    headers::set_timing(response.headers_mut(), took);
                }
                match slot {
                    Some(slot) => slot.answered(response),
                    None => response.map(Recorded::not),
                }
            }
            Err(error) => {
                if let Some(slot) = slot {
                    slot.failed(error);
                }
                pool.totals.count(error, is_read_only);
                Box::pin(self.undelivered(error, parts, &body, style))
                    .await
                    .map(Recorded::not)
            }
        };
        if let Some(served) = served.filter(|_| self.log.is_some()) {
            response.extensions_mut().insert(served);
        }
        response
    }
}
