//! Connections to a backend that belong to one client, because it has logged in on them.
//!
//! With NTLM and Negotiate, a login lasts as long as the TCP connection, and later requests carry
//! no credentials. A proxy must not share such a connection (RFC 4559, section 6).

use std::net::IpAddr;

use http::HeaderMap;
use http::header::AUTHORIZATION;

/// The authentication schemes of Windows servers. `Nego` also covers `Nego2`.
const CONNECTION_SCHEMES: [&str; 4] = ["NTLM", "Nego", "Kerberos", "CredSSP"];

/// The only client that may use a connection after a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LoginOwner {
    /// Identifies the client's connection to the balancer.
    pub connection_id: u64,
    /// Tells apart the clients that share the connection of a trusted proxy.
    pub ip: IpAddr,
}

/// Whether a request has credentials that may authenticate its whole connection.
pub(crate) fn logs_in_connection(headers: &HeaderMap) -> bool {
    headers.get_all(AUTHORIZATION).iter().any(|credentials| {
        let credentials = credentials.as_bytes().trim_ascii_start();
        CONNECTION_SCHEMES.iter().any(|scheme| {
            let start = credentials.get(..scheme.len());
            start.is_some_and(|start| start.eq_ignore_ascii_case(scheme.as_bytes()))
        })
    })
}
