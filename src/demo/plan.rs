//! The processes that `quorate demo` starts, with their ports and arguments.
//!
//! This module has no side effects, so that ports and flags can be tested as values.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use kv_process::child::NodeFlags;

use super::data::ARCHIVE_DIR;
use crate::certs::Certs;

/// Maximum number of nodes: the default port of a seventh node would be 72379, which is not a valid
/// port.
pub(crate) const NODES_MAX: u16 = 6;

/// The web console adds nodes up to this number. The leader would not let more of them vote.
pub(crate) const CONSOLE_NODES_MAX: u16 = 5;

/// With `--base-port`, the distance between the ports of consecutive nodes.
const PORT_STEP_PER_NODE: u16 = 10;

/// No port of a demo is further above `--base-port` than this.
const BASE_PORT_SPAN: u16 = PORT_STEP_PER_NODE * NODES_MAX + 2;

/// The lowest `--base-port`. Lower ports are reserved for the system.
pub(crate) const BASE_PORT_MIN: u16 = 1024;

/// The highest `--base-port` for which all ports are valid.
pub(crate) const BASE_PORT_MAX: u16 = u16::MAX - BASE_PORT_SPAN;

/// The ports of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodePorts {
    /// etcd's client API.
    pub(crate) client: u16,
    /// Raft, only between nodes.
    pub(crate) peer: u16,
}

/// All ports of a demo, on the loopback address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ports {
    /// The nodes n1, n2, … in order.
    pub(crate) nodes: Vec<NodePorts>,
    /// The balancer's port for key-value clients.
    pub(crate) kv: u16,
    /// The balancer's port for browsers.
    pub(crate) http: u16,
    /// The balancer's port for its stats page and metrics.
    pub(crate) stats: u16,
    /// The web apps: two, or none.
    pub(crate) web: Vec<u16>,
}

impl Ports {
    /// The ports for `nodes` nodes.
    ///
    /// `base` is the value of `--base-port`. Without it, the nodes use etcd's ports with their
    /// number in front, such as 12379 and 12380 for n1.
    pub(crate) fn new(nodes: u16, base: Option<u16>) -> Ports {
        assert!(
            (1..=NODES_MAX).contains(&nodes),
            "clap bounds the number of nodes"
        );

        let node = |client: u16| NodePorts {
            client,
            peer: client + 1,
        };
        match base {
            None => Ports {
                nodes: (1..=nodes).map(|i| node(i * 10_000 + 2379)).collect(),
                kv: 2379,
                http: 8080,
                stats: 8404,
                web: vec![3001, 3002],
            },
            Some(base) => {
                assert!(base <= BASE_PORT_MAX, "clap bounds the base port");
                Ports {
                    nodes: (1..=nodes)
                        .map(|i| node(base + PORT_STEP_PER_NODE * i))
                        .collect(),
                    kv: base,
                    http: base + 1,
                    stats: base + 2,
                    web: vec![base + 3, base + 4],
                }
            }
        }
    }
}

/// A user's command, from `--run NAME=COMMAND`, that the demo runs in addition to its servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExtraCommand {
    name: String,
    words: Vec<String>,
}

impl FromStr for ExtraCommand {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ExtraCommand, &'static str> {
        let error_message = "expected a name and a command, such as 'api=./my-service --port 3000'";
        let (name, command) = text.split_once('=').ok_or(error_message)?;
        let is_valid_name =
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');

        let words = shlex::split(command).ok_or(error_message)?;
        if !is_valid_name || words.is_empty() {
            return Err(error_message);
        }

        Ok(ExtraCommand {
            name: name.to_owned(),
            words,
        })
    }
}

impl ExtraCommand {
    /// The child that runs the command. It counts as ready as soon as it runs.
    pub(crate) fn into_child_spec(self) -> ChildSpec {
        let mut words = self.words.into_iter();
        ChildSpec {
            name: self.name,
            role: Role::Extra,
            program: words.next().map(PathBuf::from),
            args: words.collect(),
            ready_url: None,
            ports: Vec::new(),
        }
    }
}

/// The role of a child. The demo stops its children by role, from the last variant to the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// A storage node.
    Node,
    /// The balancer in front of nodes and web apps.
    Balancer,
    /// A web app.
    Web,
    /// A user's command from `--run`.
    Extra,
}

/// One child process.
#[derive(Debug, Clone)]
pub(crate) struct ChildSpec {
    /// The process's name in messages and in the name of its log file.
    pub(crate) name: String,
    /// The process's role.
    pub(crate) role: Role,
    /// The program to run, or `None` for the current executable.
    pub(crate) program: Option<PathBuf>,
    /// The command-line arguments.
    pub(crate) args: Vec<String>,
    /// Responds with 200 once the child is ready. With `None`, it is ready as soon as it runs.
    pub(crate) ready_url: Option<String>,
    /// The ports that it listens on, each with a description of its clients for error messages.
    pub(crate) ports: Vec<(u16, &'static str)>,
}

fn http_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// The URL of a node or the balancer, with https if there are certificates.
pub(crate) fn store_url(port: u16, certs: Option<&Certs>) -> String {
    let scheme = if certs.is_some() { "https" } else { "http" };
    format!("{scheme}://127.0.0.1:{port}")
}

fn loopback_address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn join_with_commas(parts: impl IntoIterator<Item = String>) -> String {
    parts.into_iter().collect::<Vec<_>>().join(",")
}

/// The children of a demo, in the order in which they are started. With certificates, they use TLS.
pub(crate) fn child_specs(ports: &Ports, data_dir: &Path, certs: Option<&Certs>) -> Vec<ChildSpec> {
    let nodes = (0..ports.nodes.len()).map(|i| node_spec(ports, i, data_dir, certs));
    let mut children: Vec<ChildSpec> = nodes.collect();
    children.push(balancer_spec(ports, certs));
    children.extend((0..ports.web.len()).map(|i| web_spec(ports, i, certs)));
    children
}

/// The last node of `ports`, which joins the others.
pub(crate) fn added_node_spec(ports: &Ports, data_dir: &Path) -> ChildSpec {
    // The console adds nodes only to a demo without TLS.
    let certs = None;
    let mut node = node_spec(ports, ports.nodes.len() - 1, data_dir, certs);
    switch_to_join_flags(&mut node.args);
    node
}

/// Lets a node join the cluster that `--initial-cluster` lists, instead of bootstrapping it.
pub(crate) fn switch_to_join_flags(args: &mut Vec<String>) {
    // Removes a flag and its value, and returns the value.
    let mut remove_flag = |flag: &str| {
        let index = args.iter().position(|arg| arg == flag)?;
        args.drain(index..index + 2).next_back()
    };
    let Some(members) = remove_flag("--initial-cluster") else {
        return;
    };
    remove_flag("--initial-cluster-state");

    let urls = members
        .split(',')
        .filter_map(|member| member.split_once('='));
    let urls = join_with_commas(urls.map(|(_, url)| url.to_owned()));
    // With `--reap-after 0`, this node never removes dead members, just like the initial members.
    // Otherwise, their removal would depend on which node leads.
    args.extend(["--join", &urls, "--reap-after", "0"].map(str::to_owned));
}

/// The archive of a demo, unless its path cannot be expressed as a URL.
pub(crate) fn archive_url(data_dir: &Path) -> Option<String> {
    kv_archive::Archive::url_of(&data_dir.join(ARCHIVE_DIR))
}

fn node_spec(ports: &Ports, index: usize, data_dir: &Path, certs: Option<&Certs>) -> ChildSpec {
    let url = |port| store_url(port, certs);
    let name = format!("n{}", index + 1);
    let node_ports = ports.nodes[index];
    let members: Vec<_> = ports
        .nodes
        .iter()
        .enumerate()
        .map(|(i, member)| (format!("n{}", i + 1), url(member.peer)))
        .collect();
    let flags = NodeFlags {
        name: &name,
        data_dir: &data_dir.join(&name),
        client_url: &url(node_ports.client),
        peer_url: &url(node_ports.peer),
        members: &members,
        // The node founds the cluster with the other members, instead of joining a running one.
        is_added: false,
    };

    let mut args = vec!["node".to_owned()];
    args.extend(flags.arguments());
    if let Some(certs) = certs {
        args.extend(certs.node_flags());
    }
    if let Some(archive) = archive_url(data_dir) {
        args.push(format!("--archive={archive}"));
        args.push("--archive-retention=1h".to_owned());
    }

    ChildSpec {
        role: Role::Node,
        args,
        program: None,
        ready_url: Some(format!("{}/readyz", url(node_ports.client))),
        ports: vec![
            (node_ports.client, "its clients"),
            (node_ports.peer, "its peers"),
        ],
        name,
    }
}

fn balancer_spec(ports: &Ports, certs: Option<&Certs>) -> ChildSpec {
    let seeds = ports.nodes.iter().map(|node| match certs {
        Some(_) => store_url(node.client, certs),
        None => loopback_address(node.client),
    });
    let flags = [
        ("--listen-client", loopback_address(ports.kv)),
        ("--listen-http", loopback_address(ports.http)),
        ("--listen-stats", loopback_address(ports.stats)),
        ("--seed", join_with_commas(seeds)),
        // All processes share one machine. If it is busy, the default timeout would mark a slow
        // node as down, and fail the writes in flight. With an even longer timeout, requests to a
        // frozen web app would wait for more than 3 s.
        ("--check-timeout", "1s".to_owned()),
    ];

    let mut args = build_args("balancer", flags, certs.map(Certs::balancer_flags));
    // The balancer routes requests to services by the paths that they announce in the store.
    args.push("--web-routes".to_owned());
    if !ports.web.is_empty() {
        // The name under which the web apps announce themselves.
        args.push("--web-service=webapp".to_owned());
    }

    ChildSpec {
        name: "balancer".to_owned(),
        role: Role::Balancer,
        args,
        program: None,
        ready_url: Some(format!("{}/readyz", http_url(ports.stats))),
        ports: vec![
            (ports.kv, "key-value clients"),
            (ports.http, "browsers"),
            (ports.stats, "its stats page"),
        ],
    }
}

fn web_spec(ports: &Ports, index: usize, certs: Option<&Certs>) -> ChildSpec {
    let name = format!("web{}", index + 1);
    let port = ports.web[index];
    let flags = [
        ("--listen", loopback_address(port)),
        ("--endpoints", store_url(ports.kv, certs)),
        ("--host-name", name.clone()),
        (
            "--console",
            format!("{}/console/", store_url(ports.kv, certs)),
        ),
        ("--advertise", http_url(port)),
    ];

    ChildSpec {
        role: Role::Web,
        args: build_args("web", flags, certs.map(Certs::web_flags)),
        program: None,
        ready_url: Some(format!("{}/readyz", http_url(port))),
        ports: vec![(port, "the balancer")],
        name,
    }
}

fn build_args<const N: usize>(
    subcommand: &str,
    flags: [(&str, String); N],
    tls_flags: Option<Vec<String>>,
) -> Vec<String> {
    let mut args = vec![subcommand.to_owned()];
    for (flag, value) in flags {
        args.extend([flag.to_owned(), value]);
    }
    args.extend(tls_flags.unwrap_or_default());
    args
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn all_ports(ports: &Ports) -> Vec<u16> {
        child_specs(ports, Path::new("/data"), None)
            .iter()
            .flat_map(|child| child.ports.iter().map(|(port, _)| *port))
            .collect()
    }

    #[test]
    fn default_ports_are_those_of_the_documentation() {
        let ports = Ports::new(3, None);
        assert_eq!(
            all_ports(&ports),
            [
                12379, 12380, 22379, 22380, 32379, 32380, 2379, 8080, 8404, 3001, 3002
            ],
            "nodes, balancer, web apps"
        );
    }

    #[test]
    fn extra_commands_are_parsed_like_in_a_shell() {
        let child = "api=./my-service --title 'Two words'"
            .parse::<ExtraCommand>()
            .unwrap()
            .into_child_spec();
        assert_eq!(child.name, "api");
        assert_eq!(child.program, Some("./my-service".into()));
        assert_eq!(child.args, ["--title", "Two words"]);

        for invalid in ["./my-service", "=a", "a b=c", "api=", "api='"] {
            assert!(invalid.parse::<ExtraCommand>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn no_two_children_share_a_port() {
        for nodes in 1..=NODES_MAX {
            for base in [None, Some(BASE_PORT_MIN), Some(BASE_PORT_MAX)] {
                let ports = all_ports(&Ports::new(nodes, base));
                let distinct: BTreeSet<u16> = ports.iter().copied().collect();
                assert_eq!(
                    distinct.len(),
                    ports.len(),
                    "{nodes} nodes, base {base:?}: {ports:?}"
                );
                assert!(
                    base.is_none_or(|base| distinct.first() >= Some(&base)),
                    "{ports:?}"
                );
            }
        }
    }

    #[test]
    fn a_node_is_started_as_etcd_would_be() {
        let children = child_specs(&Ports::new(2, Some(5000)), Path::new("/data"), None);
        assert_eq!(
            children[1].args.join(" "),
            "node --name n2 --data-dir /data/n2 --listen-client-urls http://127.0.0.1:5020 \
             --advertise-client-urls http://127.0.0.1:5020 --listen-peer-urls http://127.0.0.1:5021 \
             --initial-advertise-peer-urls http://127.0.0.1:5021 \
             --initial-cluster n1=http://127.0.0.1:5011,n2=http://127.0.0.1:5021 --initial-cluster-state new \
             --archive=file:///data/archive --archive-retention=1h"
        );
    }
}
