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

/// The address number of the bridge, which the clients in this process use.
const BRIDGE_HOST_NUMBER: u16 = 254;

/// Packets from the first node to the second one are dropped.
pub(crate) type CutLink = (u16, u16);

/// The bridge and the nodes connected to it.
pub(crate) struct Network {
    nodes: BTreeSet<u16>,
}

/// The address of a node.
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
            nodes: BTreeSet::new(),
        })
    }

    /// Creates a node's namespace if it does not exist.
    pub(crate) fn attach_node(&mut self, node: u16) -> anyhow::Result<()> {
        if !self.nodes.insert(node) {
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

    /// From now on drops these packets, and `loss_percent` of all others between nodes. This
    /// replaces the previous rules.
    pub(crate) fn set_drop_rules(
        &self,
        cut_links: &BTreeSet<CutLink>,
        loss_percent: u8,
    ) -> anyhow::Result<()> {
        for node in &self.nodes {
            let blocked_senders = cut_links
                .iter()
                .filter(|(_, to)| to == node)
                .map(|(from, _)| *from);
            let mut rules: Vec<String> = blocked_senders
                .map(|from| format!("ip saddr {} drop", address(from)))
                .collect();
            if loss_percent > 0 {
                // Packets from the bridge are those of the clients, which lose none.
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
