//! The client of a request, and what backends are told about it.
//!
//! The client is the connection's remote address, unless that is a trusted proxy. Forwarding
//! headers from anyone else are replaced.

mod claims;
mod trusted;

use std::net::IpAddr;

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};

use claims::{Claims, FORWARDED, FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PROTO, REAL_IP};
pub use trusted::{AddressRange, InvalidRange};

const FORWARDED_PREFIX: &str = "x-forwarded-";

/// The client of a connection, or of one request from a trusted proxy.
#[derive(Debug)]
pub(crate) struct Visitor {
    /// The client's address.
    pub(crate) ip: IpAddr,
    /// Whether it uses TLS.
    pub(crate) is_secure: bool,
    /// The client's address as a header value for backends, formatted once for all its requests.
    name: HeaderValue,
    relay: Option<Box<Relay>>,
}

/// How a request has come through a trusted proxy.
#[derive(Debug)]
struct Relay {
    /// The proxy.
    peer: IpAddr,
    /// The addresses on the way, ending with the proxy's.
    chain: HeaderValue,
    /// The host that the client has asked for.
    host: Option<HeaderValue>,
    /// See [`Visitor::site`].
    site: Vec<u8>,
}

impl Visitor {
    pub(crate) fn new(ip: IpAddr, is_secure: bool) -> Visitor {
        let name =
            HeaderValue::try_from(ip.to_canonical().to_string()).expect("visible characters");
        Visitor {
            ip,
            is_secure,
            name,
            relay: None,
        }
    }

    /// The client of a request with these headers, if this visitor is one of the trusted `proxies`.
    pub(crate) fn on_behalf_of(
        &self,
        headers: &HeaderMap,
        proxies: &[AddressRange],
    ) -> Option<Visitor> {
        let is_trusted = |address| proxies.iter().any(|range| range.contains(address));
        if !is_trusted(self.ip) {
            return None;
        }
        let mut claims = Claims::of(headers, is_trusted);
        // Traefik says `wss` for WebSockets.
        let is_secure = |scheme: &[u8]| {
            scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss")
        };
        claims.hops.push(self.name.as_bytes());
        let relay = Relay {
            peer: self.ip.to_canonical(),
            chain: joined(&claims.hops),
            host: claims.host.map(|host| joined(&[host])),
            site: site(headers),
        };
        Some(Visitor {
            relay: Some(Box::new(relay)),
            ..Visitor::new(
                claims.client.unwrap_or(self.ip),
                claims.scheme.map_or(self.is_secure, is_secure),
            )
        })
    }

    /// The host that the client has asked a trusted proxy for.
    pub(crate) fn forwarded_host(&self) -> Option<&HeaderValue> {
        self.relay.as_ref()?.host.as_ref()
    }

    /// All that a trusted proxy tells backends besides addresses, such as the host, the port and a
    /// prefix. They build links from it, so it is part of the address of a page.
    pub(crate) fn site(&self) -> &[u8] {
        self.relay.as_ref().map_or(&[], |relay| &relay.site)
    }

    /// Whether this header of the request is withheld from backends, because it cannot be trusted
    /// or [`Visitor::describe`] writes it. Some frameworks, such as Rack and Spring, prefer
    /// `Forwarded` to the headers that the balancer sets.
    pub(crate) fn replaces(&self, name: &HeaderName) -> bool {
        let text = name.as_str();
        // CGI and WSGI give `X_Forwarded_For` the same name as the real header, and proxies let it
        // pass.
        let begins_like = |start: &str| {
            let dashed = text
                .bytes()
                .map(|byte| if byte == b'_' { b'-' } else { byte });
            dashed.take(start.len()).eq(start.bytes())
        };
        if begins_like(FORWARDED_PREFIX) {
            let is_written = [FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PROTO].contains(name);
            return self.relay.is_none() || is_written || text.contains('_');
        }
        name == FORWARDED || (text.len() == REAL_IP.as_str().len() && begins_like(REAL_IP.as_str()))
    }

    /// The value of `X-Forwarded-For`.
    pub(crate) fn forwarded_for(&self) -> HeaderValue {
        self.relay
            .as_ref()
            .map_or(&self.name, |relay| &relay.chain)
            .clone()
    }

    /// Calls `add` with the headers that describe the way of a request for `host`.
    pub(crate) fn describe(
        &self,
        request: &Parts,
        host: HeaderValue,
        mut add: impl FnMut(HeaderName, HeaderValue),
    ) {
        add(
            FORWARDED_HOST,
            self.forwarded_host().cloned().unwrap_or(host),
        );
        add(FORWARDED_FOR, self.forwarded_for());
        let scheme = if self.is_secure { "https" } else { "http" };
        add(FORWARDED_PROTO, HeaderValue::from_static(scheme));
        if request.headers.contains_key(REAL_IP) {
            add(REAL_IP, self.name.clone());
        }
        if let Some(relay) = &self.relay
            && request.headers.contains_key(FORWARDED)
        {
            let own = match relay.peer {
                IpAddr::V4(peer) => format!("for={peer}"),
                IpAddr::V6(peer) => format!("for=\"[{peer}]\""),
            };
            let lines = request
                .headers
                .get_all(FORWARDED)
                .iter()
                .map(HeaderValue::as_bytes);
            add(
                FORWARDED,
                joined(&lines.chain([own.as_bytes()]).collect::<Vec<_>>()),
            );
        }
    }
}

/// Whether backends learn the address of the client from this header.
pub(crate) fn names_client(name: &HeaderName) -> bool {
    [FORWARDED, FORWARDED_FOR, REAL_IP].contains(name)
}

fn joined(elements: &[&[u8]]) -> HeaderValue {
    HeaderValue::from_bytes(&elements.join(&b", "[..])).expect("parts of valid headers")
}

fn site(headers: &HeaderMap) -> Vec<u8> {
    let mut site = Vec::new();
    let mut add = |name: &str, value: &[u8]| {
        site.extend([name.as_bytes(), b":", value, b"\n"].into_iter().flatten())
    };
    for (name, value) in headers {
        if name.as_str().starts_with(FORWARDED_PREFIX) && name != FORWARDED_FOR {
            add(name.as_str(), value.as_bytes());
        }
    }
    for element in claims::list(headers, &FORWARDED) {
        for pair in element.split(|byte| *byte == b';') {
            if ["for", "by"]
                .iter()
                .all(|name| claims::parameter(pair, name).is_none())
            {
                add(FORWARDED.as_str(), pair);
            }
        }
    }
    site
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The client of a request from the trusted proxy 10.0.0.1.
    fn client(headers: &[(&'static str, &[u8])]) -> Visitor {
        let header = |(name, value): &(&'static str, &[u8])| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_bytes(value).unwrap(),
            )
        };
        let headers = headers.iter().map(header).collect();
        let proxies = ["10.0.0.0/8".parse().unwrap()];
        let proxy = Visitor::new([10, 0, 0, 1].into(), false);
        proxy.on_behalf_of(&headers, &proxies).unwrap()
    }

    #[test]
    fn the_client_is_the_last_address_that_is_not_trusted() {
        for (name, value, expected) in [
            (
                "x-forwarded-for",
                "192.0.2.1, 192.0.2.2,10.0.0.2",
                "192.0.2.2",
            ),
            ("x-forwarded-for", "10.0.0.3, 10.0.0.2", "10.0.0.3"),
            (
                "x-forwarded-for",
                "192.0.2.1, unknown, 10.0.0.2",
                "10.0.0.2",
            ),
            (
                "x-forwarded-for",
                "192.0.2.1:4711, ::ffff:10.0.0.2",
                "192.0.2.1",
            ),
            ("x-forwarded-for", "", "10.0.0.1"),
            (
                "forwarded",
                "For=\"[2001:db8::1]:4711\";proto=https, for=10.0.0.2",
                "2001:db8::1",
            ),
            ("forwarded", "for=192.0.2.1, for=_hidden", "10.0.0.1"),
            ("x-real-ip", "192.0.2.1", "192.0.2.1"),
        ] {
            assert_eq!(
                client(&[(name, value.as_bytes())]).ip.to_string(),
                expected,
                "{value}"
            );
        }
    }

    #[test]
    fn scheme_and_host_are_those_of_the_clients_element() {
        let elements = b"for=192.0.2.1;host=made.up, for=192.0.2.2;proto=HTTPS;host=\"shop.test:8443\", for=10.0.0.2;proto=http";
        let visitor = client(&[("forwarded", elements)]);
        assert!(visitor.is_secure);
        assert_eq!(visitor.forwarded_host().unwrap(), "shop.test:8443");
        assert!(!client(&[("forwarded", elements), ("x-forwarded-for", b"192.0.2.3")]).is_secure);
    }

    proptest! {
        #[test]
        fn a_client_cannot_hide_what_the_proxy_appends(claim in r#"([ ",;=é]|for=|10\.0\.0\.2|192\.0\.2\.9){0,8}"#) {
            for (name, appended) in [("x-forwarded-for", "192.0.2.1"), ("forwarded", "for=192.0.2.1")] {
                let value = format!("{claim}, {appended}");
                prop_assert_eq!(client(&[(name, value.as_bytes())]).ip, IpAddr::from([192, 0, 2, 1]));
            }
        }
    }
}
