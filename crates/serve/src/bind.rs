//! Opens TCP ports, with the same socket options for every server.

use std::{collections::BTreeSet, io, net::SocketAddr};

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket};

/// Connections that the kernel holds until they are accepted. After a restart, all clients connect
/// at once, and each one that finds the queue full waits for a second.
pub(crate) const BACKLOG: u32 = 1024;

/// Listens on an address.
///
/// # Errors
/// Those of the operating system.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    listen(socket, address)
}

/// Listens on an IPv6 address, and leaves the same port of IPv4 to another socket.
///
/// # Errors
/// Those of the operating system.
pub fn bind_ipv6_only(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    sockopt::set_ipv6_v6only(&socket, true)?;
    listen(socket, address)
}

/// Listens on all addresses of this machine that `host:port` resolves to, IPv4 first. The result is
/// never empty.
///
/// # Errors
/// If no address can be bound, or if a local IPv4 address cannot.
pub async fn bind_host(host_and_port: &str) -> io::Result<Vec<TcpListener>> {
    bind_all_available(tokio::net::lookup_host(host_and_port).await?.collect())
}

fn bind_all_available(addresses: BTreeSet<SocketAddr>) -> io::Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();

    for address in addresses {
        match bind(address) {
            Ok(listener) => listeners.push(listener),
            // `localhost` includes ::1 even on a machine without IPv6.
            Err(error) if address.is_ipv6() || error.kind() == io::ErrorKind::AddrNotAvailable => {
                tracing::debug!(%address, %error, "not listening");
                last_error = error;
            }
            Err(error) => return Err(error),
        }
    }

    if listeners.is_empty() {
        return Err(last_error);
    }
    Ok(listeners)
}

fn listen(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpListener> {
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs the address 127.0.0.2")]
    async fn every_address_is_bound_and_a_taken_one_is_an_error() {
        let [first, second] = ["127.0.0.1:0", "127.0.0.2:0"].map(|text| text.parse().unwrap());
        let listeners = bind_all_available([first, second].into()).unwrap();
        assert_eq!(listeners.len(), 2);

        let taken = listeners[1].local_addr().unwrap();
        let error = bind_all_available([first, taken].into()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }
}
