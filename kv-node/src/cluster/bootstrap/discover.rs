//! Finds other nodes: resolves names to addresses, and sends each a `hello` request, which asks
//! which node is there.

use std::{collections::BTreeMap, io};

use kv_tls::address::Address;

use super::BootstrapError;
use crate::cluster::control::{ControlClient, HelloResponse, ProtocolRange};

/// The peer port of a name without a port.
pub(crate) const DEFAULT_PEER_PORT: u16 = 2380;
/// Maximum number of addresses asked in one round.
const ADDRESSES_MAX: usize = 256;

/// The result of [`resolve`].
pub(crate) struct ResolvedNames {
    pub urls: Vec<String>,
    /// The names that do not resolve. Their nodes may not have started yet.
    pub unresolved: Vec<String>,
}

/// Resolves names (`host`, `host:port`, `http://host:port` or `https://host:port`) to the peer URLs
/// of all their addresses, because a name can stand for many nodes. A URL with TLS ends with `#`
/// and the name, because certificates are checked against the name and not the address.
pub(crate) async fn resolve(names: &[String]) -> ResolvedNames {
    let mut urls = Vec::new();
    let mut unresolved = Vec::new();
    for name in names {
        match resolve_name(name).await {
            Ok(resolved) => urls.extend(resolved),
            Err(error) => {
                tracing::debug!(name, %error, "name does not resolve yet");
                unresolved.push(name.clone());
            }
        }
    }

    urls.sort();
    urls.dedup();
    urls.truncate(ADDRESSES_MAX);
    ResolvedNames { urls, unresolved }
}

async fn resolve_name(name: &str) -> io::Result<Vec<String>> {
    let Address { tls, host, port } = name.parse::<Address>().map_err(io::Error::other)?;
    let addresses = tokio::net::lookup_host((&*host, port.unwrap_or(DEFAULT_PEER_PORT))).await?;

    // `tls` is `None` for a name without a scheme.
    let urls = addresses.map(|address| match tls {
        Some(true) => format!("https://{address}#{host}"),
        _ => format!("http://{address}"),
    });
    Ok(urls.collect())
}

/// The nodes that responded, by node ID, with the URL at which each responded.
pub(crate) type HelloResponses = BTreeMap<u64, (String, HelloResponse)>;

/// Asks all addresses at once which node is there. Leaves out `local_id`, the ID of this node.
///
/// # Errors
/// [`BootstrapError::IncompatibleProtocol`].
pub(crate) async fn discover_peers(
    client: &ControlClient,
    urls: &[String],
    local_id: u64,
) -> Result<HelloResponses, BootstrapError> {
    let mut responses = HelloResponses::new();
    for (url, hello) in send_hellos(client, urls).await {
        check_version(&url, &hello)?;
        if hello.node_id() != local_id {
            responses.insert(hello.node_id(), (url, hello));
        }
    }
    Ok(responses)
}

/// The responses from all addresses, including this node's own.
pub(crate) async fn send_hellos(
    client: &ControlClient,
    urls: &[String],
) -> Vec<(String, HelloResponse)> {
    let calls = urls
        .iter()
        .map(|url| async move { (url.clone(), client.hello(url).await) });

    let mut responses = Vec::new();
    for (url, response) in futures::future::join_all(calls).await {
        match response {
            Ok(hello) => responses.push((url, hello)),
            Err(error) => tracing::debug!(url, %error, "no answer"),
        }
    }
    responses
}

/// Checks that this release can be in a cluster with the node at `url`.
///
/// # Errors
/// [`BootstrapError::IncompatibleProtocol`].
pub(crate) fn check_version(url: &str, hello: &HelloResponse) -> Result<(), BootstrapError> {
    if hello.supported_protocols().is_compatible() {
        return Ok(());
    }
    Err(BootstrapError::IncompatibleProtocol {
        url: url.to_owned(),
        theirs: hello.supported_protocols(),
        ours: ProtocolRange::CURRENT,
    })
}
