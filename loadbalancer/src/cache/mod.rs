//! Keeps responses of web apps and services for a moment, if they allow it with
//! `Cache-Control: s-maxage=SECONDS` (RFC 9111).
//!
//! Caching takes most of the load of a popular page off its service. Nothing is revalidated, and
//! nothing stale is sent.
//!
//! A cached response is called a page. A `Recording` collects the body of a page while it is passed
//! on to the client.

mod page;
mod recording;
mod rules;
mod store;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_LOCATION, HOST, LOCATION};
use http::{HeaderValue, Method, Response, Uri};
use http_body::Body;
use tokio::sync::Semaphore;

use crate::request::path::without_dot_segments;
use crate::response::error::ProxyError;
pub(crate) use page::CacheLookup;
use page::CachedPage;
pub(crate) use recording::RecordingBody;
use recording::{BODY_BYTES_MAX, Recording};
use store::{Address, BYTES_MAX, PageStore, WriteNumber};

/// The cache of responses.
#[derive(Debug)]
pub(crate) struct Cache {
    store: Arc<PageStore>,
    /// One permit for each byte that is available to responses that are still arriving.
    recording_memory: Arc<Semaphore>,
}

/// One request's access to the cache. It looks up the page for the request, and later stores the
/// response or invalidates the page.
#[derive(Debug)]
pub(crate) struct CacheSlot<'a> {
    cache: &'a Cache,
    lookup: CacheLookup<'a>,
    address: Address<'a>,
    /// The latest write to any address when the request began, to detect later ones.
    last_write_at_request: WriteNumber,
    /// Whether the pages of the address are removed when this is dropped. That includes a write
    /// whose client has disconnected.
    invalidates_on_drop: bool,
    /// Whether there is a fresh page, but the request demands a newer one, as when a user reloads.
    is_reload: bool,
}

impl Default for Cache {
    fn default() -> Cache {
        Cache {
            store: Arc::default(),
            recording_memory: Arc::new(Semaphore::new(BYTES_MAX)),
        }
    }
}

impl Cache {
    /// The slot of a request. `None` if the request neither changes a page nor can get one.
    #[must_use]
    pub(crate) fn slot<'a>(
        &'a self,
        lookup: CacheLookup<'a>,
        has_body: bool,
    ) -> Option<CacheSlot<'a>> {
        let request = lookup.request;
        let is_write = !request.method.is_safe();
        // A login on a connection stands for credentials in every request.
        let has_login = lookup.client_info.login_owner(request).is_some();
        let is_read =
            matches!(request.method, Method::GET | Method::HEAD) && !has_body && !has_login;
        if !is_write && !is_read {
            return None;
        }

        let host = match request.uri.authority() {
            Some(authority) => authority.as_str(),
            None => request.headers.get(HOST)?.to_str().ok()?,
        };
        let host = if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
            Cow::Owned(host.to_ascii_lowercase())
        } else {
            Cow::Borrowed(host)
        };
        let target = request.uri.path_and_query()?.as_str().into();

        Some(CacheSlot {
            cache: self,
            lookup,
            address: Address { host, target },
            last_write_at_request: self.store.last_write(),
            invalidates_on_drop: is_write,
            is_reload: false,
        })
    }
}

impl CacheSlot<'_> {
    /// The cached response. `None` if the request has to be forwarded.
    #[must_use]
    pub(crate) fn get(&mut self) -> Option<Response<Bytes>> {
        let request = self.lookup.request;
        // Look for a page first: most requests have none, and then their headers need not be
        // checked.
        let page = self
            .cache
            .store
            .find(&self.address, |page| page.matches(self.lookup))?;
        if !request.method.is_safe() || !rules::is_cacheable_request(&request.headers) {
            return None;
        }

        let response = page.respond(request);
        self.is_reload = response.is_none() && page.is_fresh();
        response
    }

    /// Passes on the response of the service. The response is cached if it allows that, and the
    /// pages that it makes invalid are removed.
    pub(crate) fn handle_response<B: Body>(
        mut self,
        response: Response<B>,
    ) -> Response<RecordingBody<B>> {
        let status = response.status();
        if !self.lookup.request.method.is_safe() {
            // Only a client error shows that the write has changed nothing. After a server error,
            // cached pages may be outdated too.
            self.invalidates_on_drop = !status.is_client_error();
            if self.invalidates_on_drop {
                let links = [LOCATION, CONTENT_LOCATION].map(|name| response.headers().get(name));
                for address in links
                    .into_iter()
                    .filter_map(|link| self.resolve_link(link?))
                {
                    self.cache.store.invalidate(&address);
                }
            }
        } else if let Some(recording) = self.start_recording(&response) {
            return response.map(|body| RecordingBody::new(body, recording));
        } else if self.is_reload && self.lookup.request.method == Method::GET {
            // The reload got a response that cannot be cached. If that shows that the page is gone
            // or has become private, the client must not get the older page again. Statuses such as
            // 304 and 503 show neither.
            self.invalidates_on_drop = matches!(status.as_u16(), 200..=303 | 307 | 308 | 404 | 410);
        }

        response.map(RecordingBody::passthrough)
    }

    /// Records that the service has not answered.
    pub(crate) fn handle_error(mut self, error: ProxyError) {
        // Only after these errors may the service have executed the request.
        self.invalidates_on_drop &= error.is_unanswered() || error == ProxyError::BadBody;
    }

    /// Begins to copy a response into the cache. `None` if it must not be cached. A body of unknown
    /// length is recorded until it turns out to be too large.
    fn start_recording<B>(&self, response: &Response<B>) -> Option<Recording> {
        let request = self.lookup.request;
        let page = CachedPage::new(self.lookup, response.status(), response.headers())?;
        let length = response.headers().get(CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        let is_too_large = length.is_some_and(|length| length > BODY_BYTES_MAX);
        if request.method != Method::GET
            || is_too_large
            || !rules::is_cacheable_request(&request.headers)
        {
            return None;
        }

        Some(Recording {
            store: Arc::clone(&self.cache.store),
            address: self.address.to_static(),
            last_write_at_request: self.last_write_at_request,
            page,
            body: Vec::new(),
            // The permit starts empty, and grows with the body.
            memory_permit: Arc::clone(&self.cache.recording_memory)
                .try_acquire_many_owned(0)
                .ok()?,
        })
    }

    /// The address that a link in the response leads to, unless it is on another host (RFC 9111,
    /// 4.4).
    fn resolve_link(&self, link: &HeaderValue) -> Option<Address<'_>> {
        // The fragment is not part of an address.
        let link = link.to_str().ok()?.split('#').next()?;
        let base_path = self.lookup.request.uri.path();
        let has_scheme = link.split(['/', '?']).next()?.contains(':');
        let uri = match link.as_bytes() {
            // A host without a scheme. Any scheme will do, because the address does not contain it.
            [b'/', b'/', ..] => format!("http:{link}"),
            [b'/', ..] => link.to_owned(),
            [] | [b'?', ..] => format!("{base_path}{link}"),
            _ if has_scheme => link.to_owned(),
            // A relative path replaces the last segment of the request's path.
            _ => {
                let (directory, _last_segment) = base_path.rsplit_once('/')?;
                format!("{directory}/{link}")
            }
        };
        let uri: Uri = uri.parse().ok()?;

        let forwarded_host = self
            .lookup
            .client_info
            .forwarded_host()
            .and_then(|host| host.to_str().ok());
        if let Some(authority) = uri.authority() {
            let link_host = authority.as_str();
            let is_same_host = self.address.host.eq_ignore_ascii_case(link_host)
                || forwarded_host.is_some_and(|host| host.eq_ignore_ascii_case(link_host));
            if !is_same_host {
                return None;
            }
        }

        let query = uri
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        Some(Address {
            host: Cow::Borrowed(&self.address.host),
            target: Cow::Owned(without_dot_segments(uri.path()) + &query),
        })
    }
}

impl Drop for CacheSlot<'_> {
    fn drop(&mut self) {
        if self.invalidates_on_drop {
            self.cache.store.invalidate(&self.address);
        }
    }
}

#[cfg(test)]
mod tests;
