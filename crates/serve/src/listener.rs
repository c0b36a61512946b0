//! Sockets that accept connections.

use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddr, TcpStream as StdTcpStream},
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::FileTypeExt,
    },
    path::{Path, PathBuf},
    time::Duration,
};

use kv_process::private::share as apply_initial_umask;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use crate::bind::BACKLOG;

/// The address of all clients of a Unix socket: they are on this machine.
const UNIX_CLIENT_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// How long a connection can be silent before the system probes whether the other end still exists.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// After how many unanswered probes the connection ends, and the time between two probes.
const KEEPALIVE_PROBES: u32 = 3;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Accepts connections.
#[derive(Debug)]
pub enum Listener {
    /// On a TCP port.
    Tcp(TcpListener),
    /// On a Unix socket.
    Unix(LocalListener),
}

/// A Unix socket. Its file is removed when this value is dropped.
#[derive(Debug)]
pub struct LocalListener {
    listener: UnixListener,
    path: PathBuf,
}

impl LocalListener {
    /// Creates the socket. The umask with which this process was started decides who can connect.
    ///
    /// # Errors
    /// Those of the operating system, such as `AddrInUse` if the file exists.
    pub async fn bind(path: &Path) -> io::Result<LocalListener> {
        if is_stale_socket(path).await {
            fs::remove_file(path)?;
        }

        let listener = UnixListener::bind(path)?;
        let listener = LocalListener {
            listener,
            path: path.to_owned(),
        };
        // Without this, the socket would be private to this user, like all new files.
        apply_initial_umask(path)?;
        Ok(listener)
    }
}

/// Whether a process that was killed has left its socket behind.
async fn is_stale_socket(path: &Path) -> bool {
    // Check the file type, because connecting to a file that is not a socket is refused as well.
    let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    is_socket
        && UnixStream::connect(path)
            .await
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

impl Drop for LocalListener {
    fn drop(&mut self) {
        // If this fails, the next process to use the path removes it.
        let _ = fs::remove_file(&self.path);
    }
}

/// Enables TCP keepalive, to notice when the other end disappears without closing the connection,
/// for example because of a power failure. HTTP/1.1 has no pings, so a watch without events would
/// otherwise last forever. Accepted connections inherit this from their listener.
pub fn notice_disappearance(socket: impl AsFd) {
    let socket = socket.as_fd();
    let result = sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)
        .and_then(|()| sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL))
        .and_then(|()| sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES))
        .and_then(|()| sockopt::set_socket_keepalive(socket, true));
    if let Err(error) = result {
        tracing::debug!(%error, "cannot enable keepalives");
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Listener {
        notice_disappearance(&listener);
        Listener::Tcp(listener)
    }
}

impl Listener {
    /// Closes the socket. Returns the TCP connections that were waiting to be accepted, which the
    /// kernel would reset although their clients may have sent a request.
    pub(crate) fn close(self) -> Vec<(TcpStream, SocketAddr)> {
        let Listener::Tcp(listener) = self else {
            return Vec::new();
        };
        // tokio accepts only after its reactor has reported a connection, which may be too late.
        let Ok(listener) = listener.into_std() else {
            return Vec::new();
        };

        let waiting = std::iter::from_fn(|| listener.accept().ok()).take(BACKLOG as usize);
        let registered = waiting.filter_map(|(stream, address)| {
            // These fail only if the connection has ended already.
            stream.set_nonblocking(true).ok()?;
            stream.set_nodelay(true).ok()?;
            Some((TcpStream::from_std(stream).ok()?, address))
        });
        registered.collect()
    }

    /// Accepts a connection.
    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                // Fails only if the connection has ended already.
                let _ = stream.set_nodelay(true);
                Ok((stream, address))
            }
            Listener::Unix(LocalListener { listener, .. }) => {
                let (stream, _) = listener.accept().await?;
                // The Unix socket is wrapped in a `TcpStream`, so that TLS and HTTP need to know
                // only one type. This works because both kinds of socket use the same system calls.
                let stream = StdTcpStream::from(OwnedFd::from(stream.into_std()?));
                Ok((TcpStream::from_std(stream)?, UNIX_CLIENT_ADDRESS))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn bind_replaces_only_a_stale_socket() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("socket");
        // Dropped without removing the file, as by a process that is killed.
        drop(UnixListener::bind(&path).expect("bound"));
        let listener = LocalListener::bind(&path)
            .await
            .expect("the old socket is replaced");
        let in_use = LocalListener::bind(&path).await.expect_err("it is in use");
        assert_eq!(in_use.kind(), io::ErrorKind::AddrInUse);

        let mut client = UnixStream::connect(&path).await.expect("connected");
        let listener = Listener::Unix(listener);
        // The failed `bind` above also connected, to check whether the socket was stale.
        listener.accept().await.expect("accepted");
        let (mut stream, address) = listener.accept().await.expect("accepted");
        assert!(address.ip().is_loopback());

        client.write_all(b"hello").await.expect("sent");
        client.shutdown().await.expect("ended");
        let mut text = String::new();
        stream.read_to_string(&mut text).await.expect("read");
        assert_eq!(text, "hello");

        drop(listener);
        assert!(!path.exists());

        fs::write(&path, "a letter").expect("written");
        let in_use = LocalListener::bind(&path)
            .await
            .expect_err("it is no socket");
        assert_eq!(in_use.kind(), io::ErrorKind::AddrInUse);
        assert_eq!(fs::read(&path).expect("unchanged"), b"a letter");
    }
}
