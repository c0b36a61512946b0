//! A response in the cache, and the requests that it is for.

use std::time::Duration;

use bytes::Bytes;
use http::header::{
    AGE, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_LOCATION, DATE, ETAG, EXPIRES, LAST_MODIFIED, VARY,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use tokio::time::Instant;

use super::rules::{self, Freshness};
use crate::request::client_info::ClientInfo;

/// The header that marks a response as a cache hit (RFC 9211).
const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");
/// The headers of a response with status 304 (RFC 9110, 15.4.5).
const NOT_MODIFIED_HEADERS: [HeaderName; 7] = [
    CACHE_CONTROL,
    CONTENT_LOCATION,
    DATE,
    ETAG,
    EXPIRES,
    LAST_MODIFIED,
    VARY,
];
/// Memory for a header besides its text.
const HEADER_OVERHEAD_BYTES: usize = size_of::<(HeaderName, HeaderValue)>();

/// A request for a service, with everything that determines which cached page it can get.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CacheLookup<'a> {
    /// The ID of the service's pool. If a path is rerouted to another service, the pages of the
    /// previous one no longer match.
    pub pool_id: u64,
    /// The head of the request.
    pub request: &'a Parts,
    /// The client that sent the request.
    pub client_info: &'a ClientInfo,
}

/// What requests for one address must have in common to get the same page.
#[derive(Debug, PartialEq, Eq)]
struct VariantKey {
    pool_id: u64,
    is_secure: bool,
    /// The host, port and path prefix that a trusted proxy has reported for the request.
    site_key: Vec<u8>,
    /// The headers that `Vary` names, with their values.
    headers: Vec<(HeaderName, Vec<HeaderValue>)>,
}

/// A response in the cache.
#[derive(Debug)]
pub(super) struct CachedPage {
    variant: VariantKey,
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
    received_at: Instant,
    freshness: Freshness,
}

impl CachedPage {
    /// The page for a response, still without its body. `None` if the response must not be cached.
    pub(super) fn new(
        lookup: CacheLookup<'_>,
        status: StatusCode,
        headers: &HeaderMap,
    ) -> Option<CachedPage> {
        let freshness = Freshness::from_response(status, headers)?;
        let vary_headers = rules::vary_header_names(headers)?
            .into_iter()
            .map(|name| {
                let values = lookup.request.headers.get_all(&name);
                let values = values.iter().map(copy_header_value).collect();
                (name, values)
            })
            .collect();

        Some(CachedPage {
            variant: VariantKey {
                pool_id: lookup.pool_id,
                is_secure: lookup.client_info.is_secure,
                site_key: lookup.client_info.site_key().to_vec(),
                headers: vary_headers,
            },
            status,
            headers: headers
                .iter()
                .map(|(name, value)| (name.clone(), copy_header_value(value)))
                .collect(),
            body: Bytes::new(),
            received_at: Instant::now(),
            freshness,
        })
    }

    pub(super) fn with_body(mut self, body: Vec<u8>) -> CachedPage {
        // The original may have been chunked. Status 204 must not have a length (RFC 9110, 8.6).
        if self.status != StatusCode::NO_CONTENT {
            self.headers.insert(CONTENT_LENGTH, body.len().into());
        }
        self.body = body.into_boxed_slice().into();
        self
    }

    /// The memory that it takes, in bytes.
    pub(super) fn size_bytes(&self) -> usize {
        let vary_headers = self.variant.headers.iter();
        let values = vary_headers
            .clone()
            .flat_map(|(_, values)| values)
            .chain(self.headers.values());
        let names = vary_headers
            .map(|(name, _)| name)
            .chain(self.headers.keys());
        let header_bytes: usize = names
            .map(|name| name.as_str().len())
            .chain(values.map(HeaderValue::len))
            .map(|length| length + HEADER_OVERHEAD_BYTES)
            .sum();

        size_of::<CachedPage>() + self.variant.site_key.len() + header_bytes + self.body.len()
    }

    pub(super) fn is_fresh(&self) -> bool {
        self.age() < self.freshness.lifetime
    }

    pub(super) fn is_same_variant(&self, other: &CachedPage) -> bool {
        self.variant == other.variant
    }

    /// Whether this is the variant that a request for its address needs. Its age is not checked.
    pub(super) fn matches(&self, lookup: CacheLookup<'_>) -> bool {
        let variant = &self.variant;
        let headers = &lookup.request.headers;
        variant.pool_id == lookup.pool_id
            && variant.is_secure == lookup.client_info.is_secure
            && variant.site_key.as_slice() == lookup.client_info.site_key()
            && variant
                .headers
                .iter()
                .all(|(name, values)| headers.get_all(name).iter().eq(values))
    }

    /// The response to a GET or HEAD request. `None` if the page has expired, or is older than the
    /// request accepts.
    pub(super) fn respond(&self, request: &Parts) -> Option<Response<Bytes>> {
        let age = self.age();
        let lifetime = self.freshness.lifetime;
        if age >= lifetime || !rules::accepts_age(&request.headers, age, lifetime) {
            return None;
        }

        let mut response = Response::new(Bytes::new());
        if self.status == StatusCode::OK && rules::is_not_modified(&request.headers, &self.headers)
        {
            let not_modified_headers = self
                .headers
                .iter()
                .filter(|(name, _)| NOT_MODIFIED_HEADERS.contains(name));
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            *response.headers_mut() = not_modified_headers
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect();
        } else {
            *response.status_mut() = self.status;
            *response.headers_mut() = self.headers.clone();
            if request.method != Method::HEAD {
                *response.body_mut() = self.body.clone();
            }
        }

        let headers = response.headers_mut();
        headers.insert(AGE, age.as_secs().into());
        headers.append(CACHE_STATUS, HeaderValue::from_static("quorate; hit"));
        Some(response)
    }

    fn age(&self) -> Duration {
        self.freshness.age + self.received_at.elapsed()
    }
}

/// Copies a header value into a separate allocation. The original is part of a buffer of 8 KiB or
/// more, which would stay in memory.
fn copy_header_value(value: &HeaderValue) -> HeaderValue {
    HeaderValue::from_bytes(value.as_bytes()).unwrap_or_else(|_| value.clone())
}
