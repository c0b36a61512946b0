//! The addresses and the network of a cluster's nodes.

use std::collections::BTreeSet;

use anyhow::bail;

use super::network::{self, CutLink, Network};
use kv_process::ports;

/// The addresses of nodes by their number, starting at 1.
pub(crate) enum NetworkLayout {
    /// All nodes on the loopback address, with two ports each.
    Loopback {
        /// The first port of node 1.
        first_port: u16,
    },
    /// Each node in its own network namespace.
    Namespaces(Network),
}

impl NetworkLayout {
    /// The maximum number of nodes, including those added later.
    pub(crate) const NODES_MAX: u16 = 16;

    /// A layout with free ports of the loopback address.
    pub(crate) fn loopback() -> anyhow::Result<NetworkLayout> {
        let first_port = ports::reserve(2 * NetworkLayout::NODES_MAX)?;
        Ok(NetworkLayout::Loopback { first_port })
    }

    /// A layout with namespaces. The process must be in a sandbox.
    pub(crate) fn namespaces() -> anyhow::Result<NetworkLayout> {
        Ok(NetworkLayout::Namespaces(Network::new()?))
    }

    /// The client URL of a node.
    pub(crate) fn client_url(&self, number: u16) -> String {
        match self {
            NetworkLayout::Loopback { first_port } => {
                format!("http://127.0.0.1:{}", first_port + 2 * (number - 1))
            }
            NetworkLayout::Namespaces(_) => format!("http://{}:2379", network::address(number)),
        }
    }

    /// The peer URL of a node.
    pub(crate) fn peer_url(&self, number: u16) -> String {
        match self {
            NetworkLayout::Loopback { first_port } => {
                format!("http://127.0.0.1:{}", first_port + 2 * number - 1)
            }
            NetworkLayout::Namespaces(_) => format!("http://{}:2380", network::address(number)),
        }
    }

    /// Creates the network of a node.
    pub(crate) fn attach_node(&mut self, number: u16) -> anyhow::Result<()> {
        match self {
            NetworkLayout::Loopback { .. } => Ok(()),
            NetworkLayout::Namespaces(network) => network.attach_node(number),
        }
    }

    /// The command prefix that runs a node in its network.
    pub(crate) fn command_prefix(&self, number: u16) -> Vec<String> {
        match self {
            NetworkLayout::Loopback { .. } => Vec::new(),
            NetworkLayout::Namespaces(_) => network::command_prefix(number),
        }
    }

    /// From now on drops these packets and `loss_percent` of all others. This replaces the previous
    /// rules.
    pub(crate) fn set_drop_rules(
        &self,
        cut_links: &BTreeSet<CutLink>,
        loss_percent: u8,
    ) -> anyhow::Result<()> {
        match self {
            NetworkLayout::Loopback { .. } if cut_links.is_empty() && loss_percent == 0 => Ok(()),
            NetworkLayout::Loopback { .. } => bail!("cutting connections requires namespaces"),
            NetworkLayout::Namespaces(network) => network.set_drop_rules(cut_links, loss_percent),
        }
    }
}
