//! A network for one run: a namespace for each node, connected by a bridge, with rules that drop
//! packets.
//!
//! The network needs `ip`, `nft` and `nsenter`. The process must be in a sandbox (see
//! [`crate::sandbox`]); the network disappears with it.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use super::command::run_command_line;

/// The last byte of the bridge's IP address, from which the clients in this process connect. For a
/// node, that byte is the node's number.
const BRIDGE_HOST_NUMBER: u16 = 254;

/// One direction between two nodes, given by their numbers, in which all packets are dropped.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CutLink {
    pub(crate) sender: u16,
    pub(crate) receiver: u16,
}

/// The bridge and the nodes connected to it.
pub(crate) struct Network {
    node_numbers: BTreeSet<u16>,
}

/// The IP address of the node with this number.
pub(crate) fn address(node: u16) -> String {
    format!("10.77.0.{node}")
}

/// The name of a node's namespace.
fn namespace(node: u16) -> String {
    format!("n{node}")
}

/// The command prefix that runs a command in a node's namespace.
pub(crate) fn command_prefix(node: u16) -> Vec<String> {
    vec![
        "nsenter".to_owned(),
        format!("--net=/run/netns/{}", namespace(node)),
    ]
}

impl Network {
    /// Creates the bridge, without nodes.
    pub(crate) fn new() -> anyhow::Result<Network> {
        run_command_line("ip link add quorate type bridge")?;
        run_command_line(&format!(
            "ip address add {}/24 dev quorate",
            address(BRIDGE_HOST_NUMBER)
        ))?;
        run_command_line("ip link set quorate up")?;
        Ok(Network {
            node_numbers: BTreeSet::new(),
        })
    }

    /// Creates a node's namespace if it does not exist.
    pub(crate) fn attach_node(&mut self, node: u16) -> anyhow::Result<()> {
        if !self.node_numbers.insert(node) {
            return Ok(());
        }

        let name = namespace(node);
        let address = address(node);
        let nsenter = command_prefix(node).join(" ");

        run_command_line(&format!("ip netns add {name}"))?;
        run_command_line(&format!(
            "ip link add port{node} type veth peer name eth0 netns {name}"
        ))?;
        run_command_line(&format!("ip link set port{node} master quorate up"))?;
        run_command_line(&format!("{nsenter} ip address add {address}/24 dev eth0"))?;
        run_command_line(&format!("{nsenter} ip link set eth0 up"))?;
        run_command_line(&format!("{nsenter} ip link set lo up"))?;
        Ok(())
    }

    /// Replaces the packet filter. It drops all packets on `cut_links`, and `loss_percent` of the
    /// other packets between nodes.
    pub(crate) fn set_drop_rules(
        &self,
        cut_links: &BTreeSet<CutLink>,
        loss_percent: u8,
    ) -> anyhow::Result<()> {
        for node in &self.node_numbers {
            let blocked_senders = cut_links
                .iter()
                .filter(|link| link.receiver == *node)
                .map(|link| link.sender);
            let mut rules: Vec<String> = blocked_senders
                .map(|sender| format!("ip saddr {} drop", address(sender)))
                .collect();
            if loss_percent > 0 {
                // Packets from the bridge come from the clients, and are never dropped.
                let from_nodes = format!("ip saddr != {}", address(BRIDGE_HOST_NUMBER));
                rules.push(format!(
                    "{from_nodes} numgen random mod 100 < {loss_percent} drop"
                ));
            }

            self.install_rules(*node, &rules)?;
        }
        Ok(())
    }

    fn install_rules(&self, node: u16, rules: &[String]) -> anyhow::Result<()> {
        // The table is declared first so that deleting it cannot fail.
        let ruleset = format!(
            "table inet chaos\ndelete table inet chaos\ntable inet chaos {{\nchain input {{\n\
             type filter hook input priority 0\n{}\n}}\n}}\n",
            rules.join("\n")
        );

        let nsenter = command_prefix(node);
        let mut nft = Command::new(&nsenter[0])
            .args(&nsenter[1..])
            .args(["nft", "-f", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .context("cannot run nsenter")?;
        let mut input = nft.stdin.take().context("nft has no input")?;
        input
            .write_all(ruleset.as_bytes())
            .context("cannot write to nft")?;
        drop(input);

        let status = nft.wait().context("cannot wait for nft")?;
        ensure!(status.success(), "nft failed with {status} on:\n{ruleset}");
        Ok(())
    }
}
