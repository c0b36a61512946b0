//! Checks that the demo's ports are free before anything is started.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::RangeInclusive;

use super::plan::ChildSpec;

/// A port that the demo cannot listen on.
#[derive(Debug)]
pub(crate) struct Refused {
    port: u16,
    wanted_by: String,
    error: io::Error,
}

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.error.kind() {
            io::ErrorKind::AddrInUse => {
                write!(f, "port {} is in use ({})", self.port, self.wanted_by)
            }
            _ => write!(
                f,
                "port {} cannot be used ({}): {}",
                self.port, self.wanted_by, self.error
            ),
        }
    }
}

/// Returns the ports that are not free, with the children that need them.
pub(crate) fn refused(children: &[ChildSpec]) -> Vec<Refused> {
    let mut refused = Vec::new();
    for child in children {
        for (port, purpose) in &child.ports {
            if let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, *port)) {
                let wanted_by = format!("needed by {} for {purpose}", child.name);
                refused.push(Refused {
                    port: *port,
                    wanted_by,
                    error,
                });
            }
        }
    }
    refused
}

/// The ports that the system gives to outgoing connections, if it tells.
pub(crate) fn outgoing() -> Option<RangeInclusive<u16>> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let mut ends = range.split_whitespace().map(|end| end.parse().ok());
    Some(ends.next()??..=ends.next()??)
}

/// What else to say about ports that are not free. A closed outgoing connection keeps its port for
/// a minute, and then even `SO_REUSEADDR`, which every listener here sets, does not help. So there
/// is no process to be found.
pub(crate) fn advice(refused: &[Refused], outgoing: Option<RangeInclusive<u16>>) -> String {
    let taken =
        |range: &RangeInclusive<u16>| refused.iter().any(|refused| range.contains(&refused.port));
    outgoing.filter(taken).map_or_else(String::new, |range| {
        let (first, last) = range.into_inner();
        format!(
            "\nthe system also uses {first} to {last} for outgoing connections, even for a minute after they have ended: \
             choose a lower PORT"
        )
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::demo::plan::{Ports, children};

    #[test]
    fn a_taken_port_is_named_with_who_wanted_it() {
        // The reservation keeps the system and other tests from taking the port once it is free.
        let port = kv_process::ports::reserve(1).unwrap();
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        let mut plan = children(&Ports::new(1, None), Path::new("/data"), None);
        plan.truncate(1);
        plan[0].ports = vec![(port, "its clients")];
        let text = refused(&plan)
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>();
        assert_eq!(
            text,
            [format!(
                "port {port} is in use (needed by n1 for its clients)"
            )]
        );
        let advice = |outgoing| advice(&refused(&plan), Some(outgoing));
        assert_eq!(advice(port + 1..=60_999), "");
        assert!(advice(port..=60_999).contains("choose a lower PORT"));
        drop(taken);
        assert!(refused(&plan).is_empty(), "free again");
    }
}
