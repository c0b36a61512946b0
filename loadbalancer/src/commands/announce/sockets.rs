//! Reads Linux's list of TCP sockets.

use std::collections::BTreeSet;

/// The states of sockets, as in the kernel's `tcp_states.h`.
const ESTABLISHED: &str = "01";
const SYN_RECV: &str = "03";
const LISTEN: &str = "0A";
/// The columns of the list.
const LOCAL_ADDRESS_COLUMN: usize = 1;
const STATE_COLUMN: usize = 3;
const INODE_COLUMN: usize = 9;

/// The TCP sockets of this network namespace, one per line. Empty on other systems than Linux.
pub(super) struct SocketTable(String);

impl SocketTable {
    pub(super) async fn read() -> SocketTable {
        let read = |path| async move { tokio::fs::read_to_string(path).await.unwrap_or_default() };
        SocketTable(read("/proc/net/tcp").await + &read("/proc/net/tcp6").await)
    }

    /// How many clients are connected to `port`. `None` if no socket listens on it, for example
    /// because it is forwarded to a container.
    pub(super) fn count_connections(&self, port: u16) -> Option<usize> {
        self.inodes(port, &[LISTEN]).next()?;
        Some(self.inodes(port, &[ESTABLISHED, SYN_RECV]).count())
    }

    /// The inodes of the sockets that listen on `port`, which identify them.
    pub(super) fn listeners(&self, port: u16) -> BTreeSet<String> {
        self.inodes(port, &[LISTEN]).map(str::to_owned).collect()
    }

    fn inodes(&self, port: u16, states: &[&str]) -> impl Iterator<Item = &str> {
        let port = format!(":{port:04X}");
        self.0.lines().filter_map(move |line| {
            let column = |index| line.split_whitespace().nth(index);
            let is_match = column(LOCAL_ADDRESS_COLUMN)?.ends_with(&port)
                && states.contains(&column(STATE_COLUMN)?);
            column(INODE_COLUMN).filter(|_| is_match)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_open_connections_to_the_port_count() {
        let sockets = SocketTable(
            "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode
   0: 00000000:1F40 00000000:0000 0A 0:0 0:0 0 0 0 11
   1: 0100007F:1F40 0100007F:C350 01 0:0 0:0 0 0 0 12
   2: 0100007F:C350 0100007F:1F40 01 0:0 0:0 0 0 0 13
   3: 0100007F:1F40 0100007F:C351 06 0:0 0:0 0 0 0 0
   0: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 0:0 0:0 0 0 0 14"
                .to_owned(),
        );

        // The ports are hexadecimal: 1F40 is 8000, 0050 is 80, and C350 is 50000.
        assert_eq!(sockets.count_connections(8000), Some(1));
        assert_eq!(sockets.count_connections(80), Some(0));
        assert_eq!(sockets.count_connections(50_000), None);
        assert_eq!(SocketTable(String::new()).count_connections(80), None);
        assert_eq!(sockets.listeners(8000), ["11".to_owned()].into());
    }
}
