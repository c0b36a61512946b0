//! The addresses at which a browser reaches the listeners. In a container, they differ from
//! the addresses that the listeners are bound to.

use super::snapshot::PoolSnapshot;
use crate::backend::Kind;
use crate::config::PublishedPorts;

/// Creates the links of one page.
#[derive(Clone, Copy)]
pub(super) struct Links<'a> {
    /// The host name with which the browser has reached the page.
    pub(super) host: &'a str,
    pub(super) published_ports: PublishedPorts,
}

impl Links<'_> {
    /// The host and port of a pool's listener.
    pub(super) fn address(self, pool: &PoolSnapshot) -> String {
        let published = match pool.kind {
            Kind::Node => self.published_ports.console,
            Kind::Web => self.published_ports.site,
        };

        let listen_port = pool.listen.rsplit(':').next().unwrap_or_default();
        let port = published.map_or_else(|| listen_port.to_owned(), |port| port.to_string());
        format!("{}:{port}", self.host)
    }

    /// The URL of the console for the pool of nodes, and of the site for that of web apps.
    pub(super) fn url(self, pool: &PoolSnapshot) -> String {
        let scheme = if pool.is_secure { "https" } else { "http" };
        let path = match pool.kind {
            Kind::Node => "/console/",
            Kind::Web => "/",
        };
        format!("{scheme}://{}{path}", self.address(pool))
    }
}
