//! The client of a request, and what backends are told about it.
//!
//! The client is the connection's remote address, unless that is a trusted proxy. Forwarding
//! headers from anyone else are replaced.

mod forwarded;
mod trusted;

use std::net::IpAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Version};

use crate::request::connection_login::{LoginOwner, logs_in_connection};
pub(crate) use forwarded::FORWARDED_FOR;
use forwarded::{FORWARDED, FORWARDED_HOST, FORWARDED_PROTO, ForwardedHeaders, REAL_IP};
pub use trusted::{AddressRange, InvalidRange};

const FORWARDED_PREFIX: &str = "x-forwarded-";

/// The client of a connection, or of one request from a trusted proxy.
#[derive(Debug)]
pub(crate) struct ClientInfo {
    /// The client's address.
    pub(crate) ip: IpAddr,
    /// Whether it uses TLS.
    pub(crate) is_secure: bool,
    /// The client's address as a header value for backends, formatted once for all its requests.
    ip_header: HeaderValue,
    /// `None` unless the request has come through a trusted proxy.
    proxy: Option<Box<ProxyInfo>>,
    /// Identifies the connection, from its first request that logs in on a connection to a backend.
    login_id: OnceLock<u64>,
}

/// How a request has come through a trusted proxy.
#[derive(Debug)]
struct ProxyInfo {
    /// The proxy's address.
    ip: IpAddr,
    /// The value of `X-Forwarded-For`: the addresses of all hops, ending with the proxy's.
    forwarded_for: HeaderValue,
    /// The host that the client has asked for.
    host: Option<HeaderValue>,
    /// See [`ClientInfo::site_key`].
    site_key: Vec<u8>,
}

impl ClientInfo {
    pub(crate) fn new(ip: IpAddr, is_secure: bool) -> ClientInfo {
        let ip_header =
            HeaderValue::try_from(ip.to_canonical().to_string()).expect("visible characters");
        ClientInfo {
            ip,
            is_secure,
            ip_header,
            proxy: None,
            login_id: OnceLock::new(),
        }
    }

    /// Records a request on this client's connection. Call it before [`Self::forwarded_client`].
    pub(crate) fn record_request(&self, headers: &HeaderMap) {
        if logs_in_connection(headers) {
            self.login_id.get_or_init(unique_id);
        }
    }

    /// This client as the owner of connections to backends. `None` if it cannot have logged in on
    /// any.
    pub(crate) fn login_owner(&self, request: &Parts) -> Option<LoginOwner> {
        let id = *self.login_id.get()?;
        // Several users may share an HTTP/2 connection, so their logins last for one request.
        let connection_id = match request.version {
            Version::HTTP_2 => unique_id(),
            _ => id,
        };
        Some(LoginOwner {
            connection_id,
            ip: self.ip,
        })
    }

    /// The same client, as the only hop before the balancer.
    pub(crate) fn without_proxies(self, is_secure: bool) -> ClientInfo {
        ClientInfo {
            is_secure,
            proxy: None,
            ..self
        }
    }

    /// The client of a request with these headers, if this client is one of the trusted `proxies`.
    pub(crate) fn forwarded_client(
        &self,
        headers: &HeaderMap,
        proxies: &[AddressRange],
    ) -> Option<ClientInfo> {
        let is_trusted = |address| proxies.iter().any(|range| range.contains(address));
        if !is_trusted(self.ip) {
            return None;
        }

        let mut forwarded = ForwardedHeaders::parse(headers, is_trusted);
        // Traefik says `wss` for WebSockets.
        let is_secure = match forwarded.scheme {
            Some(scheme) => {
                scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss")
            }
            None => self.is_secure,
        };

        forwarded.hops.push(self.ip_header.as_bytes());
        let proxy = ProxyInfo {
            ip: self.ip.to_canonical(),
            forwarded_for: join_header_values(&forwarded.hops),
            host: forwarded.host.map(|host| join_header_values(&[host])),
            site_key: build_site_key(headers),
        };
        Some(ClientInfo {
            proxy: Some(Box::new(proxy)),
            login_id: self.login_id.clone(),
            ..ClientInfo::new(forwarded.client.unwrap_or(self.ip), is_secure)
        })
    }

    /// The host that the client has asked a trusted proxy for.
    pub(crate) fn forwarded_host(&self) -> Option<&HeaderValue> {
        self.proxy.as_ref()?.host.as_ref()
    }

    /// A cache key for what a trusted proxy reports besides addresses, such as the host, the port
    /// and a path prefix. Backends build links from these, so the cache keeps a separate response
    /// for each key. Empty without a trusted proxy.
    pub(crate) fn site_key(&self) -> &[u8] {
        self.proxy.as_ref().map_or(&[], |proxy| &proxy.site_key)
    }

    /// Whether this header of the request is withheld from backends, because it cannot be trusted
    /// or [`ClientInfo::add_forwarding_headers`] writes it. Some frameworks, such as Rack and
    /// Spring, prefer `Forwarded` to the headers that the balancer sets.
    pub(crate) fn should_strip_header(&self, name: &HeaderName) -> bool {
        let text = name.as_str();
        // Underscores count as dashes: CGI and WSGI cannot tell `X_Forwarded_For` from the real
        // header, and proxies pass it on unchanged.
        let has_prefix = |prefix: &str| {
            let dashed = text
                .bytes()
                .map(|byte| if byte == b'_' { b'-' } else { byte });
            dashed.take(prefix.len()).eq(prefix.bytes())
        };

        if has_prefix(FORWARDED_PREFIX) {
            let is_from_trusted_proxy = self.proxy.is_some();
            let is_set_by_balancer =
                [FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PROTO].contains(name);
            return !is_from_trusted_proxy || is_set_by_balancer || text.contains('_');
        }
        let is_real_ip = text.len() == REAL_IP.as_str().len() && has_prefix(REAL_IP.as_str());
        name == FORWARDED || is_real_ip
    }

    /// The value of `X-Forwarded-For`.
    pub(crate) fn forwarded_for(&self) -> HeaderValue {
        self.proxy
            .as_ref()
            .map_or(&self.ip_header, |proxy| &proxy.forwarded_for)
            .clone()
    }

    /// Calls `add` with the forwarding headers of a request for `host`. If a trusted proxy has
    /// reported a host, that one is used instead.
    pub(crate) fn add_forwarding_headers(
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
        // `X-Real-IP` and `Forwarded` are only corrected, and not added to a request without them.
        if request.headers.contains_key(REAL_IP) {
            add(REAL_IP, self.ip_header.clone());
        }

        // Extend a trusted proxy's `Forwarded` with an element for the proxy itself.
        if let Some(proxy) = &self.proxy
            && request.headers.contains_key(FORWARDED)
        {
            let proxy_element = match proxy.ip {
                IpAddr::V4(ip) => format!("for={ip}"),
                IpAddr::V6(ip) => format!("for=\"[{ip}]\""),
            };
            let lines = request
                .headers
                .get_all(FORWARDED)
                .iter()
                .map(HeaderValue::as_bytes);
            add(
                FORWARDED,
                join_header_values(&lines.chain([proxy_element.as_bytes()]).collect::<Vec<_>>()),
            );
        }
    }
}

/// Whether backends learn the address of the client from this header.
pub(crate) fn is_client_address_header(name: &HeaderName) -> bool {
    [FORWARDED, FORWARDED_FOR, REAL_IP].contains(name)
}

fn unique_id() -> u64 {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    NEXT_ID.fetch_add(1, Relaxed)
}

fn join_header_values(elements: &[&[u8]]) -> HeaderValue {
    HeaderValue::from_bytes(&elements.join(&b", "[..])).expect("parts of valid headers")
}

/// Concatenates the forwarding headers without their addresses. See [`ClientInfo::site_key`].
fn build_site_key(headers: &HeaderMap) -> Vec<u8> {
    let mut key = Vec::new();
    let mut add = |name: &str, value: &[u8]| {
        key.extend([name.as_bytes(), b":", value, b"\n"].into_iter().flatten())
    };

    for (name, value) in headers {
        if name.as_str().starts_with(FORWARDED_PREFIX) && name != FORWARDED_FOR {
            add(name.as_str(), value.as_bytes());
        }
    }

    for element in forwarded::list_elements(headers, &FORWARDED) {
        for pair in element.split(|byte| *byte == b';') {
            let is_address = ["for", "by"]
                .iter()
                .any(|name| forwarded::find_parameter(pair, name).is_some());
            if !is_address {
                add(FORWARDED.as_str(), pair);
            }
        }
    }
    key
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The client of a request from the trusted proxy 10.0.0.1.
    fn client_behind_proxy(headers: &[(&'static str, &[u8])]) -> ClientInfo {
        let headers = headers
            .iter()
            .map(|&(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_bytes(value).unwrap(),
                )
            })
            .collect();

        let proxies = ["10.0.0.0/8".parse().unwrap()];
        let is_secure = false;
        let proxy = ClientInfo::new([10, 0, 0, 1].into(), is_secure);
        proxy.forwarded_client(&headers, &proxies).unwrap()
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
                client_behind_proxy(&[(name, value.as_bytes())])
                    .ip
                    .to_string(),
                expected,
                "{value}"
            );
        }
    }

    #[test]
    fn scheme_and_host_are_those_of_the_clients_element() {
        let elements = b"for=192.0.2.1;host=made.up, for=192.0.2.2;proto=HTTPS;host=\"shop.test:8443\", for=10.0.0.2;proto=http";
        let client = client_behind_proxy(&[("forwarded", elements)]);
        assert!(client.is_secure);
        assert_eq!(client.forwarded_host().unwrap(), "shop.test:8443");
        assert!(
            !client_behind_proxy(&[("forwarded", elements), ("x-forwarded-for", b"192.0.2.3")])
                .is_secure
        );
    }

    proptest! {
        #[test]
        fn a_client_cannot_hide_what_the_proxy_appends(
            claim in r#"([ ",;=é]|for=|10\.0\.0\.2|192\.0\.2\.9){0,8}"#,
        ) {
            let headers = [("x-forwarded-for", "192.0.2.1"), ("forwarded", "for=192.0.2.1")];
            for (name, appended) in headers {
                let value = format!("{claim}, {appended}");
                let client = client_behind_proxy(&[(name, value.as_bytes())]);
                prop_assert_eq!(client.ip, IpAddr::from([192, 0, 2, 1]));
            }
        }
    }
}
