//! Reserves ports for servers in tests.
//!
//! Servers get a port number instead of an open socket, because a killed node must restart on the
//! same port, and etcd cannot be passed a socket. Other tests and outgoing connections will not use
//! a reserved port, but an unrelated server could still bind it first.

use std::{
    io,
    net::{Ipv4Addr, TcpListener, UdpSocket},
};

use parking_lot::Mutex;

/// The ports are below the range that the kernel uses for outgoing connections, so that a restarted
/// server finds its port free.
const FIRST_PORT: u16 = 15_000;
const PORT_COUNT: u16 = 15_000;
/// How many ports apart two processes with consecutive IDs start their search.
const PORTS_PER_PROCESS_ID: u32 = 97;

/// Reserves consecutive TCP ports on the loopback interface, and returns the first one.
///
/// While this process runs, they are not reserved again, by this or any other process, even if
/// nothing listens on them.
///
/// # Errors
/// If there are not enough consecutive free ports.
pub fn reserve(count: u16) -> io::Result<u16> {
    // A TCP port is reserved by a UDP socket on the port of the same number, because the two do not
    // conflict.
    static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let mut reserved = RESERVED.lock();

    // Concurrent processes start their search at different ports, so they rarely conflict.
    let start = std::process::id().wrapping_mul(PORTS_PER_PROCESS_ID) % u32::from(PORT_COUNT);
    for offset in (start..u32::from(PORT_COUNT)).chain(0..start) {
        let first = FIRST_PORT + offset as u16;
        if first + count > FIRST_PORT + PORT_COUNT {
            continue;
        }
        if let Ok(markers) = (first..first + count)
            .map(reserve_port)
            .collect::<io::Result<Vec<_>>>()
        {
            reserved.extend(markers);
            return Ok(first);
        }
    }

    Err(io::Error::other(format!(
        "no {count} consecutive free ports between {FIRST_PORT} and {}",
        FIRST_PORT + PORT_COUNT
    )))
}

/// Returns the UDP socket that marks a port as reserved. The TCP port is bound only for a moment,
/// to check that it is free.
fn reserve_port(port: u16) -> io::Result<UdpSocket> {
    let marker = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?;
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    Ok(marker)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_ports_are_free_and_do_not_overlap() {
        let first = reserve(3).unwrap();
        let second = reserve(3).unwrap();

        assert!(first.abs_diff(second) >= 3, "{first} and {second}");
        for port in first..first + 3 {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        }
    }
}
