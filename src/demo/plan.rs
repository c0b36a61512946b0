//! The processes that `quorate demo` starts, with their ports and arguments.
//!
//! This module has no side effects, so that ports and flags can be tested as values.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use kv_process::child::NodeFlags;

use crate::certs::Certs;

/// Maximum number of nodes: the default port of a seventh node would be 72379, which is not a valid
/// port.
pub(crate) const NODES_MAX: u16 = 6;

/// The console adds nodes up to this number. Autopilot would not let more of them vote.
pub(crate) const NODES_ADDED_UP_TO: u16 = 5;

/// No port of a demo is further above `--base-port` than this.
const BASE_PORT_SPAN: u16 = 10 * NODES_MAX + 2;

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
    /// Without a base: node i on i·10000 + 2379 and the next, balancer on 2379, 8080 and 8404, web
    /// apps on 3001 and 3002. With base B: balancer on B, B+1 and B+2, web apps on B+3 and B+4,
    /// node i on B+10·i and the next.
    pub(crate) fn new(nodes: u16, base: Option<u16>) -> Ports {
        assert!(
            (1..=NODES_MAX).contains(&nodes),
            "clap bounds the number of nodes"
        );
        let node = |first: u16| NodePorts {
            client: first,
            peer: first + 1,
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
                    nodes: (1..=nodes).map(|i| node(base + 10 * i)).collect(),
                    kv: base,
                    http: base + 1,
                    stats: base + 2,
                    web: vec![base + 3, base + 4],
                }
            }
        }
    }
}

/// A command that the demo runs as well: `NAME=COMMAND`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Extra {
    name: String,
    words: Vec<String>,
}

impl FromStr for Extra {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Extra, &'static str> {
        let example = "expected a name and a command, such as 'api=./my-service --port 3000'";
        let (name, command) = text.split_once('=').ok_or(example)?;
        let is_name =
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        let words = shlex::split(command).filter(|words| is_name && !words.is_empty());
        Ok(Extra {
            name: name.to_owned(),
            words: words.ok_or(example)?,
        })
    }
}

impl Extra {
    /// The child that runs the command. It counts as ready as soon as it runs.
    pub(crate) fn child(self) -> ChildSpec {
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

/// The role of a child. The demo stops them in the opposite order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// A storage node.
    Node,
    /// The balancer in front of nodes and web apps.
    Balancer,
    /// A web app.
    Web,
    /// A command of the user.
    Extra,
}

/// One child process.
#[derive(Debug, Clone)]
pub(crate) struct ChildSpec {
    /// The process's name in messages and in the name of its log file.
    pub(crate) name: String,
    /// The process's role.
    pub(crate) role: Role,
    /// The program. `None`: this one.
    pub(crate) program: Option<PathBuf>,
    /// The command-line arguments.
    pub(crate) args: Vec<String>,
    /// Responds with 200 once the child is ready.
    pub(crate) ready_url: Option<String>,
    /// The ports that it listens on, and the users of each.
    pub(crate) ports: Vec<(u16, &'static str)>,
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// The URL of a node or the balancer, with https if there are certificates.
pub(crate) fn store_url(port: u16, certs: Option<&Certs>) -> String {
    let scheme = if certs.is_some() { "https" } else { "http" };
    format!("{scheme}://127.0.0.1:{port}")
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn joined(parts: impl IntoIterator<Item = String>) -> String {
    parts.into_iter().collect::<Vec<_>>().join(",")
}

/// The children of a demo, in the order in which they are started. With certificates, they use TLS.
pub(crate) fn children(ports: &Ports, data: &Path, certs: Option<&Certs>) -> Vec<ChildSpec> {
    let nodes = (0..ports.nodes.len()).map(|i| node(ports, i, data, certs));
    let mut children: Vec<ChildSpec> = nodes.collect();
    children.push(balancer(ports, certs));
    children.extend((0..ports.web.len()).map(|i| web(ports, i, certs)));
    children
}

/// The last node of `ports`, which joins the others.
pub(crate) fn newcomer(ports: &Ports, data: &Path) -> ChildSpec {
    let mut node = node(ports, ports.nodes.len() - 1, data, None);
    join(&mut node.args);
    node
}

/// Lets a node join the cluster that `--initial-cluster` lists, instead of founding it.
pub(crate) fn join(args: &mut Vec<String>) {
    let mut take = |flag: &str| {
        let at = args.iter().position(|arg| arg == flag)?;
        args.drain(at..at + 2).next_back()
    };
    let Some(members) = take("--initial-cluster") else {
        return;
    };
    take("--initial-cluster-state");
    let urls = members
        .split(',')
        .filter_map(|member| member.split_once('='));
    let urls = joined(urls.map(|(_, url)| url.to_owned()));
    // Like the founders, it never removes dead members. Otherwise, that would depend on which node
    // leads.
    args.extend(["--join", &urls, "--reap-after", "0"].map(str::to_owned));
}

/// The archive of a demo, unless its directory has a name that no URL can have.
pub(crate) fn archive_url(data: &Path) -> Option<String> {
    kv_archive::Archive::url_of(&data.join("archive"))
}

fn node(ports: &Ports, index: usize, data: &Path, certs: Option<&Certs>) -> ChildSpec {
    let url = |port| store_url(port, certs);
    let name = format!("n{}", index + 1);
    let own = ports.nodes[index];
    let member = |(i, node): (usize, &NodePorts)| (format!("n{}", i + 1), url(node.peer));
    let flags = NodeFlags {
        name: &name,
        data_dir: &data.join(&name),
        client_url: &url(own.client),
        peer_url: &url(own.peer),
        members: &ports
            .nodes
            .iter()
            .enumerate()
            .map(member)
            .collect::<Vec<_>>(),
        is_added: false,
    };
    let tls = certs.map(Certs::node).unwrap_or_default();
    let archive = archive_url(data).map(|url| {
        vec![
            format!("--archive={url}"),
            "--archive-retention=1h".to_owned(),
        ]
    });
    ChildSpec {
        role: Role::Node,
        args: [
            vec!["node".to_owned()],
            flags.arguments(),
            tls,
            archive.unwrap_or_default(),
        ]
        .concat(),
        program: None,
        ready_url: Some(format!("{}/readyz", url(own.client))),
        ports: vec![(own.client, "its clients"), (own.peer, "its peers")],
        name,
    }
}

fn balancer(ports: &Ports, certs: Option<&Certs>) -> ChildSpec {
    let seeds = ports.nodes.iter().map(|node| match certs {
        Some(_) => store_url(node.client, certs),
        None => address(node.client),
    });
    let flags = [
        ("--listen-client", address(ports.kv)),
        ("--listen-http", address(ports.http)),
        ("--listen-stats", address(ports.stats)),
        ("--seed", joined(seeds)),
        // All processes share one machine. If that is busy, the default would take a node for
        // frozen, and fail the writes in flight. With a longer timeout, visitors would wait for
        // more than 3 s at a frozen web app.
        ("--check-timeout", "1s".to_owned()),
    ];
    let mut args = command("balancer", flags, certs.map(Certs::balancer));
    args.push("--web-routes".to_owned());
    if !ports.web.is_empty() {
        args.push("--web-service=webapp".to_owned());
    }
    ChildSpec {
        name: "balancer".to_owned(),
        role: Role::Balancer,
        args,
        program: None,
        ready_url: Some(format!("{}/readyz", url(ports.stats))),
        ports: vec![
            (ports.kv, "key-value clients"),
            (ports.http, "browsers"),
            (ports.stats, "its stats page"),
        ],
    }
}

fn web(ports: &Ports, index: usize, certs: Option<&Certs>) -> ChildSpec {
    let name = format!("web{}", index + 1);
    let port = ports.web[index];
    let flags = [
        ("--listen", address(port)),
        ("--endpoints", store_url(ports.kv, certs)),
        ("--host-name", name.clone()),
        (
            "--console",
            format!("{}/console/", store_url(ports.kv, certs)),
        ),
        ("--advertise", url(port)),
    ];
    ChildSpec {
        role: Role::Web,
        args: command("web", flags, certs.map(Certs::web)),
        program: None,
        ready_url: Some(format!("{}/readyz", url(port))),
        ports: vec![(port, "the balancer")],
        name,
    }
}

fn command<const N: usize>(
    subcommand: &str,
    flags: [(&str, String); N],
    certs: Option<Vec<String>>,
) -> Vec<String> {
    let mut args = vec![subcommand.to_owned()];
    args.extend(
        flags
            .into_iter()
            .flat_map(|(flag, value)| [flag.to_owned(), value]),
    );
    args.extend(certs.unwrap_or_default());
    args
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn all(ports: &Ports) -> Vec<u16> {
        children(ports, Path::new("/data"), None)
            .iter()
            .flat_map(|c| c.ports.iter().map(|(port, _)| *port))
            .collect()
    }

    #[test]
    fn default_ports_are_those_of_the_documentation() {
        let ports = Ports::new(3, None);
        assert_eq!(
            all(&ports),
            [
                12379, 12380, 22379, 22380, 32379, 32380, 2379, 8080, 8404, 3001, 3002
            ],
            "nodes, balancer, web apps"
        );
    }

    #[test]
    fn extra_commands_are_parsed_like_in_a_shell() {
        let child = "api=./my-service --title 'Two words'"
            .parse::<Extra>()
            .unwrap()
            .child();
        assert_eq!(child.name, "api");
        assert_eq!(child.program, Some("./my-service".into()));
        assert_eq!(child.args, ["--title", "Two words"]);
        for wrong in ["./my-service", "=a", "a b=c", "api=", "api='"] {
            assert!(wrong.parse::<Extra>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn no_two_children_share_a_port() {
        for nodes in 1..=NODES_MAX {
            for base in [None, Some(BASE_PORT_MIN), Some(BASE_PORT_MAX)] {
                let ports = all(&Ports::new(nodes, base));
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
        let children = children(&Ports::new(2, Some(5000)), Path::new("/data"), None);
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
