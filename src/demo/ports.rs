//! Checks that the demo's ports are free before anything is started.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::RangeInclusive;

use super::plan::ChildSpec;

/// A port that the demo cannot listen on.
#[derive(Debug)]
pub(crate) struct UnavailablePort {
    port: u16,
    needed_by: String,
    error: io::Error,
}

impl std::fmt::Display for UnavailablePort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.error.kind() {
            io::ErrorKind::AddrInUse => {
                write!(f, "port {} is in use ({})", self.port, self.needed_by)
            }
            _ => write!(
                f,
                "port {} cannot be used ({}): {}",
                self.port, self.needed_by, self.error
            ),
        }
    }
}

/// Returns the ports that are not free, with the children that need them.
pub(crate) fn find_unavailable(children: &[ChildSpec]) -> Vec<UnavailablePort> {
    let mut unavailable = Vec::new();
    for child in children {
        for (port, purpose) in &child.ports {
            if let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, *port)) {
                let needed_by = format!("needed by {} for {purpose}", child.name);
                unavailable.push(UnavailablePort {
                    port: *port,
                    needed_by,
                    error,
                });
            }
        }
    }
    unavailable
}

/// The ports that the system assigns to outgoing connections, or `None` if /proc does not list
/// them.
pub(crate) fn ephemeral_range() -> Option<RangeInclusive<u16>> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let mut bounds = range.split_whitespace();
    let first = bounds.next()?.parse().ok()?;
    let last = bounds.next()?.parse().ok()?;
    Some(first..=last)
}

/// A hint if one of the ports is in the range for outgoing connections, and otherwise an empty
/// string. A closed outgoing connection blocks its port for a minute, even for a listener with
/// `SO_REUSEADDR`, so the user may find no process that holds the port.
pub(crate) fn ephemeral_range_hint(
    unavailable: &[UnavailablePort],
    ephemeral: Option<RangeInclusive<u16>>,
) -> String {
    let Some(range) = ephemeral else {
        return String::new();
    };
    if !unavailable.iter().any(|taken| range.contains(&taken.port)) {
        return String::new();
    }

    let (first, last) = range.into_inner();
    format!(
        "\nthe system also uses {first} to {last} for outgoing connections, \
         even for a minute after they have ended: choose a lower PORT"
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::demo::plan::{Ports, child_specs};

    #[test]
    fn taken_port_is_reported_with_the_child_that_needs_it() {
        // The reservation keeps the system and other tests from taking the port once it is free.
        let port = kv_process::ports::reserve(1).unwrap();
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        let node_count = 1;
        let base_port = None;
        let certs = None;
        let mut plan = child_specs(
            &Ports::new(node_count, base_port),
            Path::new("/data"),
            certs,
        );
        plan.truncate(1);
        plan[0].ports = vec![(port, "its clients")];

        let text = find_unavailable(&plan)
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>();
        assert_eq!(
            text,
            [format!(
                "port {port} is in use (needed by n1 for its clients)"
            )]
        );

        // 60,999 is where Linux's default range ends.
        let hint = |ephemeral| ephemeral_range_hint(&find_unavailable(&plan), Some(ephemeral));
        assert_eq!(hint(port + 1..=60_999), "");
        assert!(hint(port..=60_999).contains("choose a lower PORT"));

        drop(taken);
        assert!(find_unavailable(&plan).is_empty(), "free again");
    }
}
