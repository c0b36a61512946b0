//! The client of a connection, and what backends are told about it.

use std::net::IpAddr;

use http::request::Parts;
use http::{HeaderName, HeaderValue};

const FORWARDED: HeaderName = HeaderName::from_static("forwarded");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The client of a connection.
#[derive(Debug)]
pub(crate) struct Visitor {
    /// Its address.
    pub(crate) ip: IpAddr,
    /// Whether it uses TLS.
    pub(crate) is_secure: bool,
    /// Its address for backends, written once for all its requests.
    name: HeaderValue,
}

impl Visitor {
    pub(crate) fn new(ip: IpAddr, is_secure: bool) -> Visitor {
        let name = HeaderValue::try_from(ip.to_canonical().to_string()).expect("visible characters");
        Visitor { ip, is_secure, name }
    }

    /// Whether the client says something in this header about its way to this balancer, which cannot be trusted. Some frameworks, such
    /// as Rack and Spring, prefer `Forwarded` (RFC 7239) to the headers that the balancer sets.
    pub(crate) fn replaces(&self, name: &HeaderName) -> bool {
        name == FORWARDED || name.as_str().starts_with("x-forwarded-")
    }

    /// The value of `X-Forwarded-For`.
    pub(crate) fn forwarded_for(&self, _request: &Parts) -> HeaderValue {
        self.name.clone()
    }

    /// Calls `add` with the headers that describe the way of a request for `host`.
    pub(crate) fn describe(
        &self,
        request: &Parts,
        host: HeaderValue,
        mut add: impl FnMut(HeaderName, HeaderValue),
    ) {
        add(FORWARDED_HOST, host);
        add(FORWARDED_FOR, self.forwarded_for(request));
        let scheme = if self.is_secure { "https" } else { "http" };
        add(FORWARDED_PROTO, HeaderValue::from_static(scheme));
    }
}
