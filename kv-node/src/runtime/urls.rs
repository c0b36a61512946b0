//! The URLs in etcd's flags: those to listen on, and those to advertise.

use std::{collections::BTreeSet, net::SocketAddr};

use kv_tls::address::{Address, AddressError};

/// Why the value of a flag is not a URL of a node. The first field is the flag.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    #[error("{0}")]
    Address(&'static str, #[source] AddressError),
    #[error("{0}: {1:?} is not a URL like http://127.0.0.1:2379")]
    NoScheme(&'static str, String),
    #[error("{0}: {1:?} has no port")]
    NoPort(&'static str, String),
}

/// An address to listen on, and its protocols.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listen {
    /// `host:port`, or the path of a Unix socket.
    pub address: String,
    /// Whether it is a Unix socket.
    pub is_socket: bool,
    /// Whether connections without TLS are accepted.
    pub http: bool,
    /// Whether connections with TLS are accepted. As in etcd, one port can accept both.
    pub https: bool,
}

impl From<String> for Listen {
    /// An address without TLS.
    fn from(address: String) -> Listen {
        Listen {
            address,
            is_socket: false,
            http: true,
            https: false,
        }
    }
}

impl Listen {
    /// The URL of this address, with or without TLS.
    pub(crate) fn url(&self, tls: bool) -> String {
        let scheme = match (self.is_socket, tls) {
            (false, false) => "http",
            (false, true) => "https",
            (true, false) => "unix",
            (true, true) => "unixs",
        };
        format!("{scheme}://{}", self.address)
    }

    /// Whether only this machine can connect.
    pub(crate) fn is_local(&self) -> bool {
        let address = self.address.parse::<SocketAddr>();
        self.is_socket
            || self.address.starts_with("localhost:")
            || address.is_ok_and(|address| address.ip().to_canonical().is_loopback())
    }

    /// The URLs of this address, one for each protocol.
    pub(crate) fn urls(&self) -> impl Iterator<Item = String> {
        let protocols = [(false, self.http), (true, self.https)];
        let protocols = protocols.into_iter().filter(|(_, is_enabled)| *is_enabled);
        protocols.map(|(tls, _)| self.url(tls))
    }
}

/// The path in a URL of a Unix socket, and whether it uses TLS. As in etcd, what looks like a host
/// belongs to the path.
fn parse_unix_socket(url: &str) -> Option<(&str, bool)> {
    let url = url.trim();
    let (path, tls) = match url.strip_prefix("unix://") {
        Some(path) => (path, false),
        None => (url.strip_prefix("unixs://")?, true),
    };
    (!path.is_empty()).then_some((path, tls))
}

/// Splits a URL like `http://host:port` into its scheme and `host:port`.
///
/// # Errors
/// When it is not such a URL; the message names the flag.
pub(crate) fn parse(url: &str, flag: &'static str) -> Result<(&'static str, String), UrlError> {
    let address: Address = url
        .parse()
        .map_err(|error| UrlError::Address(flag, error))?;

    let scheme = match address.tls {
        Some(false) => "http",
        Some(true) => "https",
        None => return Err(UrlError::NoScheme(flag, url.to_owned())),
    };
    if address.port.is_none() {
        return Err(UrlError::NoPort(flag, url.to_owned()));
    }
    Ok((scheme, address.to_string()))
}

/// Whether one of these URLs uses TLS.
pub(crate) fn any_https(urls: &[impl AsRef<str>]) -> bool {
    urls.iter().any(|url| {
        url.as_ref()
            .parse::<Address>()
            .is_ok_and(|address| address.tls == Some(true))
    })
}

/// Normalizes a URL: removes surrounding spaces and slashes.
///
/// # Errors
/// See [`parse`].
pub(crate) fn normalize(url: &str, flag: &'static str) -> Result<String, UrlError> {
    let (scheme, host) = parse(url, flag)?;
    Ok(format!("{scheme}://{host}"))
}

/// Parses the URLs of a `--listen-*` flag into the addresses to listen on. An address that appears
/// with both schemes needs only one socket.
///
/// # Errors
/// See `parse`.
pub fn parse_listen_urls(urls: &[String], flag: &'static str) -> Result<Vec<Listen>, UrlError> {
    let mut listeners: Vec<Listen> = Vec::new();
    for url in urls {
        let (address, is_socket, tls) = match parse_unix_socket(url) {
            Some((path, tls)) => (path.to_owned(), true, tls),
            None => {
                let (scheme, host) = parse(url, flag)?;
                (host, false, scheme == "https")
            }
        };

        let index = match listeners
            .iter()
            .position(|listen| listen.address == address)
        {
            Some(index) => index,
            None => {
                listeners.push(Listen {
                    address,
                    is_socket,
                    http: false,
                    https: false,
                });
                listeners.len() - 1
            }
        };
        if tls {
            listeners[index].https = true;
        } else {
            listeners[index].http = true;
        }
    }
    Ok(listeners)
}

/// The hosts that a generated certificate must cover: those in these addresses and URLs, and the
/// loopback names. Wildcard addresses are omitted.
pub(crate) fn certificate_hosts(listen: &[Listen], urls: &[String]) -> Vec<String> {
    // For Unix sockets, etcd's client expects a certificate for the name of the file.
    let names = listen
        .iter()
        .filter_map(|listen| listen.address.rsplit('/').next());
    let texts = names.chain(urls.iter().map(String::as_str));
    let hosts = texts.filter_map(|text| Some(text.parse::<Address>().ok()?.host));

    let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let unique: BTreeSet<String> = hosts.chain(local).collect();
    unique
        .into_iter()
        .filter(|host| !["0.0.0.0", "::"].contains(&host.as_str()))
        .collect()
}

/// The URLs to advertise: the given ones, or else those that this node listens on, with the host
/// name instead of `0.0.0.0` and `[::]`. Unix sockets are only advertised if there is nothing else:
/// clients on other machines cannot use them.
///
/// # Errors
/// See [`parse`].
pub(crate) fn urls_to_advertise(
    configured: &[String],
    listen: &[Listen],
    host_name: &str,
    flag: &'static str,
) -> Result<Vec<String>, UrlError> {
    if !configured.is_empty() {
        return configured
            .iter()
            .map(|url| match parse_unix_socket(url) {
                Some(_) => Ok(url.trim().to_owned()),
                None => normalize(url, flag),
            })
            .collect();
    }

    let has_tcp = listen.iter().any(|listen| !listen.is_socket);
    let reachable = listen.iter().filter(|listen| !listen.is_socket || !has_tcp);

    let urls = reachable.flat_map(|listen| {
        let address = match listen.address.rsplit_once(':') {
            Some(("0.0.0.0" | "[::]", port)) => format!("{host_name}:{port}"),
            _ => listen.address.clone(),
        };
        let advertised = Listen {
            address,
            ..listen.clone()
        };
        advertised.urls().collect::<Vec<_>>()
    });
    Ok(urls.collect())
}
