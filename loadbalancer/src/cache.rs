//! Keeps responses of web apps and services for a moment, if they allow it with `Cache-Control: s-maxage=SECONDS` (RFC 9111).
//!
//! That takes most of the load of a popular page off its service. Only small responses to plain GET requests are kept, and
//! none that is private or sets a cookie. Each address has one response, the latest, for requests with the same values of
//! the headers that its `Vary` names.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    AGE, AUTHORIZATION, CACHE_CONTROL, CONNECTION, CONTENT_LENGTH, HOST, HeaderName, HeaderValue, IF_MATCH,
    IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, RANGE, SET_COOKIE, TRANSFER_ENCODING,
    VARY,
};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, Method, Response, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt;
use quick_cache::{Equivalent, Weighter, sync};
use tokio::time::Instant;

use crate::answer::Trouble;
use crate::body::ProxyBody;
use crate::headers::tokens;
use crate::pool::Pool;

/// Size of all responses together.
const BYTES_MAX: u64 = 32 << 20;
/// Larger responses are not kept. On machines with many cores, the cache has many parts, and each response must fit into one.
const PAGE_BYTES_MAX: u64 = 128 << 10;
/// Expected size of a response, from which the cache derives the size of its tables.
const TYPICAL_PAGE_BYTES: u64 = 8 << 10;
/// Services can allow years, for caches that they can empty after a release. This one cannot be emptied.
const LIFETIME_MAX: Duration = Duration::from_secs(60);

/// Requests with one of these headers are for the service: they have a body or credentials, or want only a part or a change.
const FOR_SERVICE: [HeaderName; 9] = [
    AUTHORIZATION,
    CONTENT_LENGTH,
    IF_MATCH,
    IF_MODIFIED_SINCE,
    IF_NONE_MATCH,
    IF_RANGE,
    IF_UNMODIFIED_SINCE,
    RANGE,
    TRANSFER_ENCODING,
];

/// Tells how a response was found (RFC 9211).
const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

/// The responses that are kept.
#[derive(Debug)]
pub(crate) struct Cache(sync::Cache<Address<String>, Arc<Page>, Weight>);

/// Where a response is kept.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Address<T> {
    pool: u64,
    host: T,
    target: T,
}

// So a request is looked up without copying its address.
impl Equivalent<Address<String>> for Address<&str> {
    fn equivalent(&self, known: &Address<String>) -> bool {
        self.pool == known.pool && self.host == known.host && self.target == known.target
    }
}

#[derive(Debug)]
struct Page {
    response: Response<Bytes>,
    /// The request headers that the response depends on, with their values.
    varies: Vec<(HeaderName, Vec<HeaderValue>)>,
    kept: Instant,
    /// Its age when it was kept, in seconds: there can be other caches behind this one.
    age_s: u64,
    lifetime: Duration,
}

#[derive(Debug, Clone)]
struct Weight;

impl Weighter<Address<String>, Arc<Page>> for Weight {
    fn weight(&self, address: &Address<String>, page: &Arc<Page>) -> u64 {
        let headers = page.response.headers().iter();
        let headers: usize = headers
            .map(|(name, value)| name.as_str().len() + value.len())
            .sum();
        let address = address.host.len() + address.target.len();
        (size_of::<Page>() + address + headers + page.response.body().len()) as u64
    }
}

/// A request, and the slot of its response in the cache.
#[derive(Debug)]
pub(crate) struct Slot<'a> {
    cache: &'a Cache,
    request: &'a Parts,
    address: Address<&'a str>,
}

impl Default for Cache {
    fn default() -> Cache {
        let pages = (BYTES_MAX / TYPICAL_PAGE_BYTES) as usize;
        Cache(sync::Cache::with_weighter(pages, BYTES_MAX, Weight))
    }
}

impl Cache {
    /// The slot of a request for a service. `None` if it names no host.
    #[must_use]
    pub(crate) fn slot<'a>(&'a self, pool: &Pool, request: &'a Parts) -> Option<Slot<'a>> {
        let host = match request.uri.authority() {
            Some(authority) => authority.as_str(),
            None => request.headers.get(HOST)?.to_str().ok()?,
        };
        Some(Slot {
            cache: self,
            request,
            address: Address {
                pool: pool.id,
                host,
                target: request.uri.path_and_query()?.as_str(),
            },
        })
    }
}

impl Slot<'_> {
    /// Whether the response may be kept: the service gets the host and the headers that the client has sent, and they ask for nothing
    /// special.
    fn is_plain(&self) -> bool {
        let headers = &self.request.headers;
        let is_usual = |option: &str| {
            ["keep-alive", "close"]
                .iter()
                .any(|usual| option.eq_ignore_ascii_case(usual))
        };
        self.request.method == Method::GET
            && self.address.host.parse::<Authority>().is_ok()
            && tokens(headers, &CONNECTION).all(is_usual)
            && !FOR_SERVICE.iter().any(|name| headers.contains_key(name))
            && !says(headers, "no-store")
    }

    /// The response, if it is known.
    #[must_use]
    pub(crate) fn get(&self) -> Option<Response<ProxyBody>> {
        // Most requests have none, and their headers need not be checked.
        let page = self.cache.0.get(&self.address)?;
        let headers = &self.request.headers;
        let elapsed = page.kept.elapsed();
        let is_same =
            |(name, values): &(HeaderName, Vec<HeaderValue>)| headers.get_all(name).iter().eq(values);
        // Browsers send `no-cache` if the user reloads a page without its cache.
        if elapsed >= page.lifetime
            || !page.varies.iter().all(is_same)
            || !self.is_plain()
            || says(headers, "no-cache")
        {
            return None;
        }
        let mut response = page.response.clone().map(ProxyBody::own);
        let headers = response.headers_mut();
        headers.insert(AGE, HeaderValue::from(page.age_s + elapsed.as_secs()));
        headers.insert(CACHE_STATUS, HeaderValue::from_static("quorate; hit"));
        Some(response)
    }

    /// Keeps the response of the service if that allows it, once the whole body has arrived. A change makes the known response
    /// invalid.
    ///
    /// # Errors
    /// [`Trouble::Broken`] if the body ends early.
    pub(crate) async fn update(self, response: Response<ProxyBody>) -> Result<Response<ProxyBody>, Trouble> {
        let status = response.status();
        if !self.request.method.is_safe() && (status.is_success() || status.is_redirection()) {
            self.cache.0.remove(&self.address);
        }
        let Some((lifetime, age_s)) = lifetime(&response).filter(|_| self.is_plain()) else {
            return Ok(response);
        };
        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(|_| Trouble::Broken)?.to_bytes();
        // Copied: the originals are parts of buffers of 8 KiB or more, which would stay in memory.
        let mut kept = Response::from_parts(head.clone(), Bytes::copy_from_slice(&body));
        kept.headers_mut()
            .values_mut()
            .for_each(|value| *value = copied(value));
        // They belong to the request that was forwarded.
        kept.extensions_mut().clear();
        let names = tokens(&head.headers, &VARY).filter_map(|name| name.parse::<HeaderName>().ok());
        let values = |name: &HeaderName| self.request.headers.get_all(name).iter().map(copied).collect();
        let page = Page {
            varies: names.map(|name| (name.clone(), values(&name))).collect(),
            response: kept,
            kept: Instant::now(),
            age_s,
            lifetime,
        };
        let address = Address {
            pool: self.address.pool,
            host: self.address.host.to_owned(),
            target: self.address.target.to_owned(),
        };
        self.cache.0.insert(address, Arc::new(page));
        Ok(Response::from_parts(head, ProxyBody::own(body)))
    }
}

/// The same value in memory of its own.
fn copied(value: &HeaderValue) -> HeaderValue {
    HeaderValue::from_bytes(value.as_bytes()).unwrap_or_else(|_| value.clone())
}

/// Whether the `Cache-Control` of a request contains a directive.
fn says(headers: &HeaderMap, directive: &str) -> bool {
    tokens(headers, &CACHE_CONTROL).any(|said| said.eq_ignore_ascii_case(directive))
}

/// How long a response can be kept, and its age in seconds.
fn lifetime(response: &Response<ProxyBody>) -> Option<(Duration, u64)> {
    let headers = response.headers();
    let mut seconds = None;
    for directive in tokens(headers, &CACHE_CONTROL) {
        let (name, value) = directive.split_once('=').unwrap_or((directive, ""));
        if name.eq_ignore_ascii_case("s-maxage") {
            seconds = value.trim_matches('"').parse::<u64>().ok();
        } else if ["private", "no-store", "no-cache"]
            .iter()
            .any(|ban| name.eq_ignore_ascii_case(ban))
        {
            return None;
        }
    }
    let age = headers.get(AGE).and_then(|age| age.to_str().ok()?.parse().ok());
    let age_s = age.unwrap_or(0);
    let left = seconds?.checked_sub(age_s).filter(|left| *left > 0)?;
    let bytes = response.body().size_hint().exact()?;
    // The balancer sets these headers itself, for each client.
    let is_own = |name: &str| name == "*" || name.to_ascii_lowercase().starts_with("x-forwarded-");
    let is_for_one = headers.contains_key(SET_COOKIE) || tokens(headers, &VARY).any(is_own);
    (response.status() == StatusCode::OK && bytes <= PAGE_BYTES_MAX && !is_for_one)
        .then_some((Duration::from_secs(left).min(LIFETIME_MAX), age_s))
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    type Headers<'a> = &'a [(&'a str, &'a str)];

    fn request(method: Method, headers: Headers<'_>) -> Parts {
        let mut request = Request::builder().method(method).uri("/page?a=b");
        if !headers.iter().any(|(name, _)| *name == "host") {
            request = request.header("host", "shop.test");
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    async fn update(cache: &Cache, pool: &Pool, request: &Parts, headers: Headers<'_>) {
        let Some(place) = cache.slot(pool, request) else {
            return;
        };
        let mut page = Response::builder();
        for (name, value) in headers {
            page = page.header(*name, *value);
        }
        let passed = place
            .update(page.body(ProxyBody::own("page")).unwrap())
            .await
            .unwrap();
        assert_eq!(passed.into_body().collect().await.unwrap().to_bytes(), "page");
    }

    /// Keeps a response with these headers, and returns whether the next request gets it.
    async fn is_kept(first: Headers<'_>, response: Headers<'_>, next: Headers<'_>) -> bool {
        let (cache, pool) = (Cache::default(), Pool::of_service(1));
        update(&cache, &pool, &request(Method::GET, first), response).await;
        let next = request(Method::GET, next);
        cache.slot(&pool, &next).is_some_and(|slot| slot.get().is_some())
    }

    const SHARED: (&str, &str) = ("cache-control", "max-age=0, s-maxage=5");

    #[tokio::test]
    async fn only_what_everybody_may_see_is_kept() {
        let vary = [SHARED, ("vary", "accept-encoding, cookie")];
        let (ann, bob) = (("cookie", "user=ann"), ("cookie", "user=bob"));
        assert!(is_kept(&[], &[SHARED], &[]).await);
        assert!(is_kept(&[ann], &vary, &[ann]).await);
        assert!(!is_kept(&[ann], &vary, &[bob]).await);
        assert!(!is_kept(&[ann], &vary, &[]).await);
        for response in [
            &[][..],
            &[("cache-control", "max-age=5")],
            &[("cache-control", "s-maxage=0")],
            &[("cache-control", "private, s-maxage=5")],
            &[SHARED, ("set-cookie", "user=ann")],
            &[SHARED, ("vary", "*")],
            &[SHARED, ("vary", "X-Forwarded-For")],
            &[SHARED, ("age", "5")],
        ] {
            assert!(!is_kept(&[], response, &[]).await, "{response:?}");
        }
    }

    #[tokio::test]
    async fn requests_that_only_the_service_can_answer_reach_it() {
        for header in [
            ("authorization", "Bearer x"),
            ("cache-control", "no-store"),
            ("range", "bytes=0-1"),
            ("if-none-match", "x"),
            ("connection", "host"),
            ("host", "shop.test/other"),
        ] {
            assert!(!is_kept(&[header], &[SHARED], &[]).await, "{header:?}");
            assert!(!is_kept(&[], &[SHARED], &[header]).await, "{header:?}");
        }
        // A page that somebody reloads is new for all.
        let reload = ("cache-control", "no-cache");
        assert!(is_kept(&[reload], &[SHARED], &[]).await);
        assert!(!is_kept(&[], &[SHARED], &[reload]).await);
    }

    #[tokio::test]
    async fn a_change_and_another_service_make_a_page_invalid() {
        let (cache, pool) = (Cache::default(), Pool::of_service(1));
        let get = request(Method::GET, &[]);
        let is_known = |pool: &Pool| cache.slot(pool, &get).unwrap().get().is_some();
        update(&cache, &pool, &get, &[SHARED]).await;
        assert!(is_known(&pool));
        assert!(!is_known(&Pool::of_service(1)));
        update(&cache, &pool, &request(Method::POST, &[]), &[SHARED]).await;
        assert!(!is_known(&pool));
    }

    #[tokio::test(start_paused = true)]
    async fn pages_grow_old() {
        let (cache, pool) = (Cache::default(), Pool::of_service(1));
        let request = request(Method::GET, &[]);
        let get = || cache.slot(&pool, &request).unwrap().get();
        update(
            &cache,
            &pool,
            &request,
            &[("cache-control", "s-maxage=5"), ("age", "2")],
        )
        .await;
        tokio::time::advance(Duration::from_millis(2900)).await;
        assert_eq!(get().unwrap().headers()["age"], "4");
        tokio::time::advance(Duration::from_millis(100)).await;
        assert!(get().is_none());
        update(&cache, &pool, &request, &[("cache-control", "s-maxage=31536000")]).await;
        tokio::time::advance(LIFETIME_MAX).await;
        assert!(get().is_none());
    }
}
