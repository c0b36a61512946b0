//! Finds other nodes: resolves names to addresses, and asks each address which node it is.

use std::{collections::BTreeMap, io, net::SocketAddr};

use kv_tls::address::Address;

use super::BootstrapError;
use crate::cluster::control::{ControlClient, Hello, Speaks};

/// The peer port of a name without a port.
pub(crate) const DEFAULT_PEER_PORT: u16 = 2380;
/// Maximum number of addresses asked in one round.
const ADDRESSES_MAX: usize = 256;

/// Resolves names (`host`, `host:port`, `http://host:port` or `https://host:port`) to the peer URLs
/// of all their addresses, because a name can stand for many nodes. A URL with TLS ends with `#`
/// and the name, because certificates are checked against the name and not the address. The second
/// list contains the names that do not resolve: their nodes may not have started yet.
pub(crate) async fn resolve(names: &[String]) -> (Vec<String>, Vec<String>) {
    let mut urls = Vec::new();
    let mut unknown = Vec::new();
    for name in names {
        match peer_urls(name).await {
            Ok(found) => urls.extend(found),
            Err(error) => {
                tracing::debug!(name, %error, "name does not resolve yet");
                unknown.push(name.clone());
            }
        }
    }
    urls.sort();
    urls.dedup();
    urls.truncate(ADDRESSES_MAX);
    (urls, unknown)
}

async fn peer_urls(name: &str) -> io::Result<Vec<String>> {
    let Address { tls, host, port } = name.parse::<Address>().map_err(io::Error::other)?;
    let addresses = tokio::net::lookup_host((&*host, port.unwrap_or(DEFAULT_PEER_PORT))).await?;
    let url = |address: SocketAddr| match tls {
        Some(true) => format!("https://{address}#{host}"),
        _ => format!("http://{address}"),
    };
    Ok(addresses.map(url).collect())
}

/// The nodes that responded, by node ID, with the URL at which each responded.
pub(crate) type Answers = BTreeMap<u64, (String, Hello)>;

/// Asks all addresses at once which node is there. Leaves out `own`, the ID of this node.
///
/// # Errors
/// [`BootstrapError::VersionsApart`].
pub(crate) async fn ask_all(
    client: &ControlClient,
    urls: &[String],
    own: u64,
) -> Result<Answers, BootstrapError> {
    let mut answers = Answers::new();
    for (url, hello) in ask_each(client, urls).await {
        check_version(&url, &hello)?;
        if hello.seen.node_id != own {
            answers.insert(hello.seen.node_id, (url, hello));
        }
    }
    Ok(answers)
}

/// The responses from all addresses, including this node's own.
pub(crate) async fn ask_each(client: &ControlClient, urls: &[String]) -> Vec<(String, Hello)> {
    let asked = urls
        .iter()
        .map(|url| async move { (url.clone(), client.hello(url).await) });
    let mut answers = Vec::new();
    for (url, answer) in futures::future::join_all(asked).await {
        match answer {
            Ok(hello) => answers.push((url, hello)),
            Err(error) => tracing::debug!(url, %error, "no answer"),
        }
    }
    answers
}

/// Checks that this release can be in a cluster with the node at `url`.
///
/// # Errors
/// [`BootstrapError::VersionsApart`].
pub(crate) fn check_version(url: &str, hello: &Hello) -> Result<(), BootstrapError> {
    if hello.speaks.is_understood() {
        return Ok(());
    }
    Err(BootstrapError::VersionsApart {
        url: url.to_owned(),
        theirs: hello.speaks,
        ours: Speaks::OURS,
    })
}
