//! Parses addresses of servers: `HOST`, `HOST:PORT` or `[IPV6]:PORT`, optionally after `http://` or
//! `https://`.

use std::{fmt, net::Ipv6Addr, str::FromStr};

use crate::secrets;

/// The address of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// Whether the server uses TLS; `None` if the text has no scheme.
    pub tls: Option<bool>,
    /// Name or IP address; IPv6 without brackets.
    pub host: String,
    /// TCP port.
    pub port: Option<u16>,
}

/// Why a text is not an address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The address has an unknown scheme.
    #[error("unknown scheme {0:?}: expected http:// or https://")]
    Scheme(String),
    /// The address has no valid host name.
    #[error("no host name in {0:?}: expected HOST:PORT")]
    Host(String),
    /// The part after the colon is not a port.
    #[error("{0:?} is not a port (1 to 65535): expected HOST:PORT")]
    Port(String),
    /// The address has more than a host and a port: a path, a query or a user, which would have no
    /// effect. Any password in the text is hidden.
    #[error("{0:?} has more than a host and a port: expected HOST:PORT")]
    More(String),
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Address, AddressError> {
        let text = text.trim();
        let (tls, rest) = match text.split_once("://") {
            None => (None, text),
            Some((scheme, rest)) => match scheme.to_ascii_lowercase().as_str() {
                "http" => (Some(false), rest),
                "https" => (Some(true), rest),
                _ => return Err(AddressError::Scheme(secrets::hide_in_url(scheme))),
            },
        };

        let rest = rest.trim_end_matches('/');
        if rest.contains(['/', '?', '#', '@']) {
            return Err(AddressError::More(secrets::hide_in_url(text)));
        }

        let (host, port) = match rest.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some((host, "")) => (host, None),
            Some((host, rest)) => match rest.strip_prefix(':') {
                Some(port) => (host, Some(port)),
                None => return Err(AddressError::More(text.to_owned())),
            },
            // In an IPv6 address without brackets, the last colon does not introduce a port.
            None if rest.parse::<Ipv6Addr>().is_ok() => (rest, None),
            None => rest
                .rsplit_once(':')
                .map_or((rest, None), |(host, port)| (host, Some(port))),
        };
        if !is_valid_host(host) {
            return Err(AddressError::Host(text.to_owned()));
        }

        let port = port.map(|port| {
            port.parse()
                .map_err(|_| AddressError::Port(port.to_owned()))
        });
        Ok(Address {
            tls,
            host: host.to_owned(),
            port: port.transpose()?,
        })
    }
}

fn is_valid_host(host: &str) -> bool {
    // Only IPv6 addresses have colons; a zone such as %eth0 may follow them.
    let address = host.split('%').next().unwrap_or_default();
    if host.contains(':') && address.parse::<Ipv6Addr>().is_err() {
        return false;
    }

    !host.is_empty()
        && host
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._:%".contains(c))
}

impl Address {
    /// The port to connect to.
    ///
    /// # Errors
    /// If it is 0. Port 0 is only valid for listening, where it means any free port.
    pub fn port_or(&self, default: u16) -> Result<u16, AddressError> {
        match self.port.unwrap_or(default) {
            0 => Err(AddressError::Port("0".to_owned())),
            port => Ok(port),
        }
    }
}

/// `HOST:PORT` without the scheme, an IPv6 address in brackets.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]", self.host)?
        } else {
            f.write_str(&self.host)?
        }
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_addresses_are_parsed() {
        for (text, tls, host, port) in [
            ("kv-node", None, "kv-node", None),
            ("kv-node:12379", None, "kv-node", Some(12379)),
            (" 10.0.0.1:1 ", None, "10.0.0.1", Some(1)),
            ("[::1]:22379", None, "::1", Some(22379)),
            ("[::1]", None, "::1", None),
            ("fe80::1", None, "fe80::1", None),
            ("http://node-1:2379/", Some(false), "node-1", Some(2379)),
            ("HTTPS://node-1", Some(true), "node-1", None),
            ("0.0.0.0:0", None, "0.0.0.0", Some(0)),
        ] {
            let host = host.to_owned();
            assert_eq!(text.parse(), Ok(Address { tls, host, port }), "{text:?}");
        }
    }

    #[test]
    fn invalid_addresses_are_rejected_with_a_reason() {
        for (text, error) in [
            ("", "no host name in \"\": expected HOST:PORT"),
            (":2379", "no host name in \":2379\": expected HOST:PORT"),
            ("a b:1", "no host name in \"a b:1\": expected HOST:PORT"),
            ("a:b:1", "no host name in \"a:b:1\": expected HOST:PORT"),
            (
                "[::1]:",
                "\"\" is not a port (1 to 65535): expected HOST:PORT",
            ),
            (
                "[::1]2379",
                "\"[::1]2379\" has more than a host and a port: expected HOST:PORT",
            ),
            (
                "a:70000",
                "\"70000\" is not a port (1 to 65535): expected HOST:PORT",
            ),
            ("a:", "\"\" is not a port (1 to 65535): expected HOST:PORT"),
            (
                "unix:///tmp/x",
                "unknown scheme \"unix\": expected http:// or https://",
            ),
            (
                "http://a:1/path",
                "\"http://a:1/path\" has more than a host and a port: expected HOST:PORT",
            ),
            (
                "https://me:s3 c/r@t@a:1",
                "\"https://me:(hidden)@a:1\" has more than a host and a port: expected HOST:PORT",
            ),
            (
                "me@a:1",
                "\"me@a:1\" has more than a host and a port: expected HOST:PORT",
            ),
        ] {
            let actual = text.parse::<Address>().map_err(|error| error.to_string());
            assert_eq!(actual, Err(error.to_owned()), "{text:?}");
        }
    }

    #[test]
    fn port_0_is_rejected_for_connecting() {
        let address: Address = "a:0".parse().unwrap();
        assert!(address.port_or(2379).is_err());

        let address: Address = "a".parse().unwrap();
        assert_eq!(address.port_or(2379), Ok(2379));
        assert_eq!(
            Address {
                port: Some(1),
                ..address
            }
            .to_string(),
            "a:1"
        );
    }
}
