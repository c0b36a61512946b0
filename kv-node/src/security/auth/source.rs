//! The client and proxy addresses of a request.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use http::{Extensions, HeaderMap, HeaderName};
use kv_serve::client_of as normalize_address;

/// The client's address according to a proxy. The balancer sets it.
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The connection of a request, stored as a request extension. The client's certificate is a
/// separate extension.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionInfo {
    /// The client's address.
    pub remote_address: SocketAddr,
    /// Whether it uses TLS.
    pub is_tls: bool,
}

/// Where a request comes from, as far as known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Source {
    /// The other end of the connection.
    pub peer: Option<IpAddr>,
    /// The client for which the peer claims to send the request. Any client can send the header.
    pub client: Option<IpAddr>,
}

impl Source {
    /// The source of a request with these headers and extensions.
    pub(crate) fn from_request(headers: &HeaderMap, extensions: &Extensions) -> Source {
        // Set by the JSON gateway, which calls services on behalf of its clients.
        if let Some(source) = extensions.get::<Source>() {
            return *source;
        }

        let connection = extensions.get::<ConnectionInfo>();
        // Each proxy appends the address of its own client, so the last address is from our peer.
        let client = headers
            .get_all(FORWARDED_FOR)
            .iter()
            .next_back()
            .and_then(|list| list.to_str().ok()?.rsplit(',').next()?.trim().parse().ok());

        Source {
            peer: connection.map(|connection| connection.remote_address.ip().to_canonical()),
            client,
        }
    }

    /// The client's address, if known, and the address of the proxy that forwarded the request.
    pub(crate) fn client_and_proxy(self) -> (Option<IpAddr>, Option<IpAddr>) {
        match self.client {
            Some(client) => (Some(client), self.peer),
            None => (self.peer, None),
        }
    }

    /// The address that is recorded for the author of a write: that of the client, followed by a
    /// space and that of its proxy, if there is one.
    pub(crate) fn to_address(self) -> String {
        match self.client_and_proxy() {
            (Some(client), Some(proxy)) => format!("{client} {proxy}"),
            (client, _) => client.map(|client| client.to_string()).unwrap_or_default(),
        }
    }

    /// Normalizes the addresses so that each host has one. With IPv6, a host can use any address in
    /// its /64 network, so only that prefix is kept.
    #[must_use]
    pub(crate) fn normalized(self) -> Source {
        Source {
            peer: self.peer.map(normalize_address),
            client: self.client.map(normalize_address),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.client, self.peer) {
            (Some(client), Some(peer)) => write!(f, "{client} through {peer}"),
            (Some(address), None) | (None, Some(address)) => address.fmt(f),
            (None, None) => f.write_str("unknown"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(from: &str, forwarded_for: Option<&'static str>) -> Source {
        let mut extensions = Extensions::new();
        extensions.insert(ConnectionInfo {
            remote_address: from.parse().unwrap(),
            is_tls: false,
        });
        let mut headers = HeaderMap::new();
        if let Some(list) = forwarded_for {
            headers.insert(FORWARDED_FOR, list.parse().unwrap());
        }
        Source::from_request(&headers, &extensions)
    }

    #[test]
    fn source_displays_the_client_and_its_proxy() {
        assert_eq!(source("[::ffff:10.0.0.1]:7", None).to_string(), "10.0.0.1");
        let proxied = source("10.0.0.1:7", Some("1.1.1.1, 10.0.0.9"));
        assert_eq!(proxied.to_string(), "10.0.0.9 through 10.0.0.1");
        assert_eq!(source("10.0.0.1:7", Some("root\"")).to_string(), "10.0.0.1");
        assert_eq!(Source::default().to_string(), "unknown");
    }

    #[test]
    fn all_addresses_of_an_ipv6_network_are_one_host() {
        let host = |from| source(from, None).normalized();
        assert_eq!(host("[2001:db8::1]:1"), host("[2001:db8::2:3]:4"));
        assert_ne!(host("[2001:db8::1]:1"), host("[2001:db8:0:1::1]:1"));
        assert_ne!(host("10.0.0.1:1"), host("10.0.0.2:1"));
    }
}
