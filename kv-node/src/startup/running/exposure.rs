//! Warns if other machines can use the store without any credentials.

use kv_core::{AccessRequest, Caller};
use kv_tls::{ServerTls, internals::requires_client_certificate};

use crate::{node::Node, runtime::urls::Listen};

/// The client URLs that are not on the loopback interface, and require no client certificate.
pub(super) fn exposed_urls(listen: &[Listen], tls: Option<&ServerTls>) -> Vec<String> {
    let needs_certificate = tls.is_some_and(requires_client_certificate);
    listen
        .iter()
        .filter(|endpoint| !endpoint.is_local() && (endpoint.http || !needs_certificate))
        .map(|endpoint| endpoint.url(!endpoint.http))
        .collect()
}

/// Logs the warning unless authentication is enabled, which a node knows once it has caught up.
pub(super) fn warn_if_open(node: &Node, exposed_urls: &[String]) {
    let anonymous_access = node
        .store()
        .authorize(&Caller::Anonymous, AccessRequest::Admin);
    if exposed_urls.is_empty() || anonymous_access.is_err() {
        return;
    }

    tracing::warn!(
        "authentication is disabled, so anyone who can reach {} (--listen-client-urls) can read \
         and change all data: run `quorate auth enable`, require client certificates with \
         --client-cert-auth, or listen on 127.0.0.1",
        exposed_urls.join(", ")
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_beyond_loopback_are_exposed() {
        let addresses = [
            "127.0.0.2:1",
            "[::1]:2",
            "localhost:3",
            "0.0.0.0:4",
            "[::]:5",
        ];
        let listen = addresses.map(|address| Listen::from(address.to_owned()));

        assert_eq!(
            exposed_urls(&listen, None),
            ["http://0.0.0.0:4", "http://[::]:5"]
        );
    }
}
