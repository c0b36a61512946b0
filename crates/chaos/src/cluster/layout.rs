//! The addresses and the network of a cluster's nodes.

use std::collections::BTreeSet;

use anyhow::bail;

use super::network::{self, CutLink, Network};
use kv_process::ports;

/// On the loopback address, a node has a client port, followed by a peer port.
const PORTS_PER_NODE: u16 = 2;

/// Assigns addresses to nodes. Nodes are numbered from 1.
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
        let first_port = ports::reserve(PORTS_PER_NODE * NetworkLayout::NODES_MAX)?;
        Ok(NetworkLayout::Loopback { first_port })
    }

    /// A layout with namespaces. The process must be in the sandbox of [`crate::sandbox`].
    pub(crate) fn namespaces() -> anyhow::Result<NetworkLayout> {
        Ok(NetworkLayout::Namespaces(Network::new()?))
    }

    /// The client URL of a node.
    pub(crate) fn client_url(&self, node_number: u16) -> String {
        match self {
            NetworkLayout::Loopback { first_port } => {
                format!(
                    "http://127.0.0.1:{}",
                    loopback_client_port(*first_port, node_number)
                )
            }
            NetworkLayout::Namespaces(_) => {
                format!("http://{}:2379", network::address(node_number))
            }
        }
    }

    /// The peer URL of a node.
    pub(crate) fn peer_url(&self, node_number: u16) -> String {
        match self {
            NetworkLayout::Loopback { first_port } => {
                let peer_port = loopback_client_port(*first_port, node_number) + 1;
                format!("http://127.0.0.1:{peer_port}")
            }
            NetworkLayout::Namespaces(_) => {
                format!("http://{}:2380", network::address(node_number))
            }
        }
    }

    /// Creates a node's network namespace, if this layout uses namespaces.
    pub(crate) fn attach_node(&mut self, node_number: u16) -> anyhow::Result<()> {
        match self {
            NetworkLayout::Loopback { .. } => Ok(()),
            NetworkLayout::Namespaces(network) => network.attach_node(node_number),
        }
    }

    /// The command prefix that runs a node in its network.
    pub(crate) fn command_prefix(&self, node_number: u16) -> Vec<String> {
        match self {
            NetworkLayout::Loopback { .. } => Vec::new(),
            NetworkLayout::Namespaces(_) => network::command_prefix(node_number),
        }
    }

    /// Replaces the packet filter. It drops all packets on `cut_links`, and `loss_percent` of the
    /// other packets between nodes.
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

fn loopback_client_port(first_port: u16, node_number: u16) -> u16 {
    first_port + PORTS_PER_NODE * (node_number - 1)
}
