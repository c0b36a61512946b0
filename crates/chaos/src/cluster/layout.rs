//! The addresses and the network of a cluster's nodes.

use std::collections::BTreeSet;

use anyhow::bail;

use super::network::{self, Network, Silence};
use kv_process::ports;

/// The addresses of nodes by their number, starting at 1.
pub(crate) enum Layout {
    /// All nodes on the loopback address, with two ports each.
    Loopback {
        /// The first port of node 1.
        first_port: u16,
    },
    /// Each node in its own network namespace.
    Namespaces(Network),
}

impl Layout {
    /// The maximum number of nodes, including those added later.
    pub(crate) const NODES_MAX: u16 = 16;

    /// A layout with free ports of the loopback address.
    pub(crate) fn loopback() -> anyhow::Result<Layout> {
        let first_port = ports::reserve(2 * Layout::NODES_MAX)?;
        Ok(Layout::Loopback { first_port })
    }

    /// A layout with namespaces. The process must be in a sandbox.
    pub(crate) fn namespaces() -> anyhow::Result<Layout> {
        Ok(Layout::Namespaces(Network::new()?))
    }

    /// The client URL of a node.
    pub(crate) fn client_url(&self, number: u16) -> String {
        match self {
            Layout::Loopback { first_port } => {
                format!("http://127.0.0.1:{}", first_port + 2 * (number - 1))
            }
            Layout::Namespaces(_) => format!("http://{}:2379", network::address(number)),
        }
    }

    /// The peer URL of a node.
    pub(crate) fn peer_url(&self, number: u16) -> String {
        match self {
            Layout::Loopback { first_port } => {
                format!("http://127.0.0.1:{}", first_port + 2 * number - 1)
            }
            Layout::Namespaces(_) => format!("http://{}:2380", network::address(number)),
        }
    }

    /// Creates the network of a node.
    pub(crate) fn plug_in(&mut self, number: u16) -> anyhow::Result<()> {
        match self {
            Layout::Loopback { .. } => Ok(()),
            Layout::Namespaces(network) => network.plug_in(number),
        }
    }

    /// The command prefix that runs a node in its network.
    pub(crate) fn prefix(&self, number: u16) -> Vec<String> {
        match self {
            Layout::Loopback { .. } => Vec::new(),
            Layout::Namespaces(_) => network::prefix(number),
        }
    }

    /// From now on drops these packets and `loss_percent` of all others. This replaces the previous
    /// rules.
    pub(crate) fn drop_only(
        &self,
        silences: &BTreeSet<Silence>,
        loss_percent: u8,
    ) -> anyhow::Result<()> {
        match self {
            Layout::Loopback { .. } if silences.is_empty() && loss_percent == 0 => Ok(()),
            Layout::Loopback { .. } => bail!("cutting connections requires namespaces"),
            Layout::Namespaces(network) => network.drop_only(silences, loss_percent),
        }
    }
}
