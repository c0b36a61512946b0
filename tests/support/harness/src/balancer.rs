//! Starts a balancer on the loopback interface.

use std::path::Path;

use super::Process;

/// The ports of a balancer's listeners.
#[derive(Debug, Clone, Copy)]
pub struct BalancerPorts {
    /// The port for clients of the store.
    pub client: u16,
    /// The port for the site. `None` omits `--listen-http`.
    pub http: Option<u16>,
    /// The port for statistics and metrics.
    pub stats: u16,
}

impl BalancerPorts {
    /// Three consecutive ports: for clients, the site and statistics.
    pub fn starting_at(first: u16) -> BalancerPorts {
        BalancerPorts {
            client: first,
            http: Some(first + 1),
            stats: first + 2,
        }
    }

    /// Two consecutive ports: for clients and statistics.
    pub fn without_http(first: u16) -> BalancerPorts {
        BalancerPorts {
            client: first,
            http: None,
            stats: first + 1,
        }
    }
}

/// Starts a balancer without waiting for it. Its output goes to `DIR/NAME.log`, and `flags` must
/// say where its backends are.
pub fn start_balancer(
    name: &str,
    dir: &Path,
    ports: BalancerPorts,
    flags: impl IntoIterator<Item = impl Into<String>>,
) -> Process {
    let mut args = vec![
        "balancer".to_owned(),
        format!("--listen-client=127.0.0.1:{}", ports.client),
        format!("--listen-stats=127.0.0.1:{}", ports.stats),
    ];
    if let Some(port) = ports.http {
        args.push(format!("--listen-http=127.0.0.1:{port}"));
    }

    args.extend(flags.into_iter().map(Into::into));
    Process::start(name, dir, args)
}
