//! The address of a backend, from the command line, the member list or an announcement.

use std::fmt;

use kv_tls::address::{Address, AddressError};

/// A host name or address, and a port. It is resolved to find one or more backends.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Seed {
    /// Name or address; an IPv6 address without brackets.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// Whether the server uses TLS.
    pub tls: bool,
}

impl Seed {
    /// Parses an [`Address`].
    ///
    /// # Errors
    /// [`AddressError`].
    pub fn parse(text: &str, default_port: u16) -> Result<Seed, AddressError> {
        let address: Address = text.parse()?;
        Ok(Seed {
            port: address.port_or(default_port)?,
            tls: address.tls == Some(true),
            host: address.host,
        })
    }

    /// The address with its scheme. `Display` shows the scheme only for TLS.
    pub(crate) fn url(&self) -> String {
        if self.tls {
            self.to_string()
        } else {
            format!("http://{self}")
        }
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.tls {
            f.write_str("https://")?;
        }
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_parsed_with_optional_scheme_and_port() {
        for (text, expected) in [
            ("kv-node", "kv-node:2379"),
            ("[::1]", "[::1]:2379"),
            ("http://node-1:1/", "node-1:1"),
            ("https://node-1/", "https://node-1:2379"),
            (
                "a:0",
                "\"0\" is not a port (1 to 65535): expected HOST:PORT",
            ),
        ] {
            let actual = match Seed::parse(text, 2379) {
                Ok(seed) => seed.to_string(),
                Err(error) => error.to_string(),
            };
            assert_eq!(actual, expected, "{text:?}");
        }
    }
}
