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
use crate::visitor::Visitor;

/// Tells how a response was found (RFC 9211).
const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");
/// The headers of a response with status 304 (RFC 9110, 15.4.5).
const NOT_MODIFIED: [HeaderName; 7] = [
    CACHE_CONTROL,
    CONTENT_LOCATION,
    DATE,
    ETAG,
    EXPIRES,
    LAST_MODIFIED,
    VARY,
];
/// Memory for a header besides its text.
const HEADER_BYTES: usize = size_of::<(HeaderName, HeaderValue)>();

/// A request for a service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asked<'a> {
    /// The ID of the service's pool: a path can pass to another service.
    pub pool: u64,
    /// The head of the request.
    pub request: &'a Parts,
    /// The client that sent the request.
    pub visitor: &'a Visitor,
}

/// What requests for one address must have in common to get the same page.
#[derive(Debug, PartialEq, Eq)]
struct Variant {
    pool: u64,
    is_secure: bool,
    site: Vec<u8>,
    /// The headers that `Vary` names, with their values.
    headers: Vec<(HeaderName, Vec<HeaderValue>)>,
}

#[derive(Debug)]
pub(super) struct Page {
    variant: Variant,
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
    arrived: Instant,
    freshness: Freshness,
}

impl Page {
    /// The page for a response, still without its body. `None` if the response must not be kept.
    pub(super) fn new(asked: Asked<'_>, status: StatusCode, headers: &HeaderMap) -> Option<Page> {
        let freshness = Freshness::of(status, headers)?;
        let with_values = |name: HeaderName| {
            let values = asked
                .request
                .headers
                .get_all(&name)
                .iter()
                .map(copied)
                .collect();
            (name, values)
        };
        Some(Page {
            variant: Variant {
                pool: asked.pool,
                is_secure: asked.visitor.is_secure,
                site: asked.visitor.site().to_vec(),
                headers: rules::varies(headers)?
                    .into_iter()
                    .map(with_values)
                    .collect(),
            },
            status,
            headers: headers
                .iter()
                .map(|(name, value)| (name.clone(), copied(value)))
                .collect(),
            body: Bytes::new(),
            arrived: Instant::now(),
            freshness,
        })
    }

    pub(super) fn with_body(mut self, body: Vec<u8>) -> Page {
        if self.status != StatusCode::NO_CONTENT {
            self.headers.insert(CONTENT_LENGTH, body.len().into());
        }
        self.body = body.into_boxed_slice().into();
        self
    }

    /// The memory that it takes, in bytes.
    pub(super) fn size(&self) -> usize {
        let varied = self.variant.headers.iter();
        let values = varied
            .clone()
            .flat_map(|(_, values)| values)
            .chain(self.headers.values());
        let names = varied.map(|(name, _)| name).chain(self.headers.keys());
        let headers = names
            .map(|name| name.as_str().len())
            .chain(values.map(HeaderValue::len));
        let headers: usize = headers.map(|text| text + HEADER_BYTES).sum();
        size_of::<Page>() + self.variant.site.len() + headers + self.body.len()
    }

    pub(super) fn is_fresh(&self) -> bool {
        self.age() < self.freshness.lifetime
    }

    pub(super) fn is_same_variant(&self, other: &Page) -> bool {
        self.variant == other.variant
    }

    pub(super) fn is_for(&self, asked: Asked<'_>) -> bool {
        let own = &self.variant;
        let headers = &asked.request.headers;
        (own.pool, own.is_secure, &*own.site)
            == (asked.pool, asked.visitor.is_secure, asked.visitor.site())
            && own
                .headers
                .iter()
                .all(|(name, values)| headers.get_all(name).iter().eq(values))
    }

    /// The response to a GET or HEAD request. `None` if the page is too old, at least for this
    /// client.
    pub(super) fn respond(&self, request: &Parts) -> Option<Response<Bytes>> {
        let age = self.age();
        let lifetime = self.freshness.lifetime;
        if age >= lifetime || !rules::accepts(&request.headers, age, lifetime) {
            return None;
        }
        let mut response = Response::new(Bytes::new());
        if self.status == StatusCode::OK && rules::is_known(&request.headers, &self.headers) {
            let kept = self
                .headers
                .iter()
                .filter(|(name, _)| NOT_MODIFIED.contains(name));
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            *response.headers_mut() = kept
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
        self.freshness.age + self.arrived.elapsed()
    }
}

/// Copies a header value into a separate allocation. The original is part of a buffer of 8 KiB or
/// more, which would stay in memory.
fn copied(value: &HeaderValue) -> HeaderValue {
    HeaderValue::from_bytes(value.as_bytes()).unwrap_or_else(|_| value.clone())
}
