//! Answers one request: finds its route, and responds from a folder, from the cache or through [`crate::forward`].

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use http::{HeaderName, HeaderValue, Method, Request, Response};
use http_body::Body as _;
use hyper::body::Incoming;

use crate::access_log::{AccessLog, Begun, Logged};
use crate::answer::{Style, Trouble, answer};
use crate::backend::Kind;
use crate::body::ProxyBody;
use crate::cache::{Cache, Slot};
use crate::forward::{self, deliver, is_read_only};
use crate::headers;
use crate::redirect::to_https;
use crate::routes::{Routes, Target};
use crate::traced::Traced;
use crate::visitor::Visitor;

/// Lists the proxies that a request has passed through (RFC 8586).
const LOOP: HeaderName = HeaderName::from_static("cdn-loop");
/// Passes requests on to the backends of one listener.
#[derive(Debug, Clone)]
pub(crate) struct Proxy {
    kind: Kind,
    routes: Arc<Routes>,
    /// Only for web apps and services.
    log: Option<Arc<AccessLog>>,
    /// Only for web apps and services.
    cache: Option<Arc<Cache>>,
    /// Whether clients that use plain HTTP are redirected to HTTPS.
    is_secure: bool,
    /// Marks the requests that this balancer has forwarded.
    id: HeaderValue,
}

impl Proxy {
    /// A proxy for the routes of a listener.
    #[must_use]
    pub(crate) fn new(kind: Kind, routes: Arc<Routes>, log: Option<Arc<AccessLog>>, is_secure: bool) -> Self {
        let id = HeaderValue::from_str(&format!("quorate-{:016x}", rand::random::<u64>()));
        Proxy {
            kind,
            routes,
            log: log.filter(|_| kind == Kind::Web),
            cache: (kind == Kind::Web).then(Arc::default),
            is_secure,
            id: id.expect("visible characters"),
        }
    }

    /// Answers one request. Requests on the web listener get an id and a line in the access log; clients of storage
    /// nodes do their own tracing.
    pub(crate) async fn handle(
        &self,
        mut request: Request<Incoming>,
        visitor: &Visitor,
    ) -> Response<Logged<ProxyBody>> {
        if self.kind == Kind::Node {
            return self.answer(request, visitor).await.map(Logged::not);
        }
        let traced = Traced::start(&mut request, visitor);
        let begun = self.log.clone();
        let begun = begun.map(|log| Box::new(Begun::new(log, &request, visitor.ip, traced.id())));
        // An announced address can lead back to this balancer, possibly through another one.
        let is_loop = request.headers().get_all(LOOP).iter().any(|id| *id == self.id);
        request.headers_mut().append(LOOP, self.id.clone());
        let mut response = match is_loop {
            true => answer(Trouble::Loop, self.kind, Style::Json),
            false => self.answer(request, visitor).await,
        };
        traced.answered(&mut response);
        match begun {
            Some(begun) => begun.answered(response),
            None => response.map(Logged::not),
        }
    }

    async fn answer(&self, request: Request<Incoming>, visitor: &Visitor) -> Response<ProxyBody> {
        let started = Instant::now();
        let (parts, body) = request.into_parts();
        let style = Style::of(&parts);
        if self.is_secure && !visitor.is_secure {
            return to_https(&parts.uri, &parts.headers, None);
        }
        if let Some(response) = forward::refusal(&parts, self.kind, style) {
            return response;
        }
        let is_loading = self.routes.is_loading();
        let unserved = |trouble| match trouble {
            // A client would take status 404 to mean that its order, for example, does not exist.
            Trouble::NoRoute | Trouble::NoFile | Trouble::NotAllowed if is_loading => {
                answer(Trouble::NotExecuted, self.kind, style)
            }
            _ => answer(trouble, self.kind, style),
        };
        let pool = match self.routes.find(parts.uri.path()) {
            Some(Target::Pool(pool)) => pool,
            Some(Target::Files(files)) => {
                // In a box, because every request would otherwise need room for this future.
                let served = Box::pin(files.serve(&parts)).await;
                return served.unwrap_or_else(unserved);
            }
            None => return unserved(Trouble::NoRoute),
        };
        // The response to a GET with a body is not for everybody.
        let cache = self
            .cache
            .as_ref()
            .filter(|_| parts.method != Method::GET || body.is_end_stream());
        let slot = cache.and_then(|cache| cache.slot(&pool, &parts));
        if let Some(response) = slot.as_ref().and_then(Slot::get) {
            pool.totals.requests.fetch_add(1, Relaxed);
            pool.totals.cached.fetch_add(1, Relaxed);
            return response;
        }
        let mut served = None;
        let delivered = deliver(&pool, &parts, body, style, visitor, &mut served).await;
        let delivered = match (delivered, slot) {
            (Ok(response), Some(slot)) => slot.update(response).await,
            (delivered, _) => delivered,
        };
        let mut response = match delivered {
            Ok(mut response) => {
                let took = started.elapsed();
                pool.totals.duration.observe(took);
                if self.kind == Kind::Node && style != Style::Grpc {
                    headers::set_timing(response.headers_mut(), took);
                }
                response
            }
            Err(trouble) => {
                pool.totals.count(trouble, is_read_only(&parts));
                answer(trouble, self.kind, style)
            }
        };
        if let Some(served) = served.filter(|_| self.log.is_some()) {
            response.extensions_mut().insert(served);
        }
        response
    }
}
