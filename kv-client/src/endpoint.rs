//! An endpoint: `host:port`, `http://host:port` or `https://host:port`.

use std::fmt;

use http::Uri;
use kv_tls::address::{Address, AddressError};

use crate::Error;

/// An address to connect to.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// `http://host:port` or `https://host:port`, the origin of every request.
    pub(crate) origin: Uri,
    /// Whether the scheme is `https`; `None` if the endpoint was given without a scheme.
    explicit_tls: Option<bool>,
    /// Host name or address, without brackets.
    pub(crate) host: String,
    /// TCP port.
    pub(crate) port: u16,
    host_and_port: String,
}

impl Endpoint {
    /// Parses an endpoint. There is no default port, as in etcd's clients.
    pub fn parse(text: &str) -> Result<Endpoint, Error> {
        let invalid = |reason: String| Error::InvalidEndpoint {
            endpoint: kv_tls::secrets::hide_in_url(text),
            reason,
        };
        let invalid_address = |error: AddressError| invalid(error.to_string());

        let address: Address = text.parse().map_err(invalid_address)?;
        if address.port.is_none() {
            return Err(invalid(
                "no port: use HOST:PORT, such as 127.0.0.1:2379".to_owned(),
            ));
        }
        // The address has a port, so this call only rejects an explicit port 0.
        let unused_default_port = 0;
        let port = address
            .port_or(unused_default_port)
            .map_err(invalid_address)?;

        let host_and_port = address.to_string();
        let is_https = address.tls == Some(true);
        let origin = build_origin(is_https, &host_and_port);
        Ok(Endpoint {
            origin: origin.ok_or_else(|| invalid("not a host name".to_owned()))?,
            explicit_tls: address.tls,
            host: address.host,
            port,
            host_and_port,
        })
    }

    /// Whether the endpoint was given with `https://`.
    pub(crate) fn has_https_scheme(&self) -> bool {
        self.explicit_tls == Some(true)
    }

    /// Sets whether to use TLS if the endpoint was given without a scheme.
    pub(crate) fn with_default_tls(mut self, tls: bool) -> Endpoint {
        if let Some(origin) = build_origin(self.explicit_tls.unwrap_or(tls), &self.host_and_port) {
            self.origin = origin;
        }
        self
    }

    /// Whether to use TLS.
    pub(crate) fn is_tls(&self) -> bool {
        self.origin.scheme_str() == Some("https")
    }
}

fn build_origin(https: bool, address: &str) -> Option<Uri> {
    let scheme = if https { "https" } else { "http" };
    format!("{scheme}://{address}").parse().ok()
}

/// Compares the scheme, host and port as they were given. Ignores `origin`, which also depends on
/// the client's TLS settings.
impl PartialEq for Endpoint {
    fn eq(&self, other: &Endpoint) -> bool {
        (self.explicit_tls, &self.host, self.port) == (other.explicit_tls, &other.host, other.port)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.host_and_port)
    }
}

#[cfg(test)]
mod tests {
    use super::Endpoint;

    #[test]
    fn parses_host_and_port_with_or_without_scheme() {
        for (text, host, port, origin) in [
            (
                "127.0.0.1:2379",
                "127.0.0.1",
                2379,
                "http://127.0.0.1:2379/",
            ),
            (" kv-node:2379 ", "kv-node", 2379, "http://kv-node:2379/"),
            ("http://kv-node:80/", "kv-node", 80, "http://kv-node:80/"),
            ("[::1]:2379", "::1", 2379, "http://[::1]:2379/"),
            (
                "https://kv-node:2379/",
                "kv-node",
                2379,
                "https://kv-node:2379/",
            ),
        ] {
            let endpoint = Endpoint::parse(text).expect(text);
            assert_eq!(
                (endpoint.host.as_str(), endpoint.port),
                (host, port),
                "{text}"
            );
            assert_eq!(endpoint.origin.to_string(), origin);
        }
    }

    #[test]
    fn scheme_overrides_the_tls_default() {
        for (text, tls_by_default, expected) in [
            ("a:1", false, false),
            ("a:1", true, true),
            ("http://a:1", true, false),
            ("https://a:1", false, true),
        ] {
            let endpoint = Endpoint::parse(text)
                .expect(text)
                .with_default_tls(tls_by_default);
            assert_eq!(endpoint.is_tls(), expected, "{text}");
        }
    }

    #[test]
    fn invalid_endpoints_are_rejected_with_a_reason() {
        for (text, reason) in [
            ("", "no host name"),
            ("localhost", "no port"),
            ("localhost:0", "not a port"),
            ("a%b:1", "not a host name"),
        ] {
            let error = Endpoint::parse(text).expect_err(text).to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
