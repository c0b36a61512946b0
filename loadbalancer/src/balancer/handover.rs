//! Passes listening sockets from a running balancer to the one that replaces it.
//!
//! Both processes then hold the same socket, so the port is never closed and no waiting connection
//! is lost. With `SO_REUSEPORT`, each would have its own queue, and the kernel would reset the
//! connections in that of the old process.
//!
//! For each port, a balancer listens on a Unix socket in Linux's abstract namespace, which is named
//! after the port's address. Both sides require that the other runs as the same user.
//!
//! 1. The successor sends a [`Request`].
//! 2. The predecessor answers with the port's socket, the Unix socket, the number of its ports and
//!    this port's [`Protection`], or declines. It keeps serving.
//! 3. Once the successor serves, it sends one more byte, and the predecessor stops. If the
//!    successor exits first, nothing has changed.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net as unix;
use std::time::Duration;

use kv_serve::Port;
use kv_tls::{ServerTls, internals::requires_client_certificate};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

/// How long a balancer waits for the one that has its port to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The predecessor's answers. The first two come with the sockets.
const SERVING: u8 = b's';
const DRAINING: u8 = b'd';
const DECLINED: u8 = b'n';
/// The successor's last message.
const TAKEN_OVER: u8 = b'!';

/// Under which condition a balancer wants a port that another one has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Request {
    /// Only if the other balancer is stopping anyway.
    IfDraining = b'i',
    /// The other balancer is to stop.
    Always = b'a',
}

/// What a port requires of its clients. A higher number includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Protection {
    Plain = 0,
    Tls = 1,
    ClientCertificates = 2,
}

impl Protection {
    pub(super) fn from_tls(tls: Option<&ServerTls>) -> Protection {
        match tls {
            None => Protection::Plain,
            Some(tls) if requires_client_certificate(tls) => Protection::ClientCertificates,
            Some(_) => Protection::Tls,
        }
    }
}

/// Why a port was not taken over.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandoverError {
    #[error("another balancer serves it")]
    Declined,
    #[error("no balancer of this user offers it")]
    NotOffered,
    #[error("the warnings in its log have the cause")]
    NotReady(String),
    #[error("it listens on an address that this balancer's flags lack")]
    WouldClosePort,
    #[error("it protects this port with {0}; to remove that protection, stop it first")]
    WouldWeakenPort(&'static str),
}

/// A port that this balancer can pass on.
#[derive(Debug)]
pub(super) struct Offer {
    /// Declared first, so that its name is free by the time that the port is.
    requests: UnixListener,
    socket: OwnedFd,
}

/// The balancer from which a port comes. It serves the port until [`Predecessor::release`].
#[derive(Debug)]
pub(super) struct Predecessor {
    stream: UnixStream,
    is_draining: bool,
    /// How many ports it has.
    pub port_count: usize,
    /// The number of this port's [`Protection`]. A later release may have more of them.
    protection: u8,
}

/// How the offers of a balancer relate to its shutdown.
#[derive(Debug, Clone)]
pub(super) struct Succession {
    /// Cancelled by the balancer when it begins to stop.
    pub draining: CancellationToken,
    /// Cancelled by an offer when a successor serves its port.
    pub replaced: CancellationToken,
    /// How many ports the balancer has.
    pub port_count: u8,
}

impl Offer {
    /// Prepares to offer a port that this balancer has bound itself.
    pub(super) fn new(listener: &TcpListener) -> io::Result<Offer> {
        let requests = unix::UnixListener::bind_addr(&socket_name(listener.local_addr()?)?)?;
        requests.set_nonblocking(true)?;
        Ok(Offer {
            requests: UnixListener::from_std(requests)?,
            socket: listener.as_fd().try_clone_to_owned()?,
        })
    }

    /// Offers the port until it stops, and stops it once it is taken over.
    pub(super) async fn run(self, port: Port, protection: Protection, succession: Succession) {
        let until_taken_over = async {
            loop {
                match self.serve_one_request(protection, &succession).await {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(error) => {
                        tracing::warn!(%error, "a port was not handed over");
                        // The cause may last, as with too many open files.
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        };

        if port
            .stop
            .run_until_cancelled(until_taken_over)
            .await
            .is_some()
        {
            succession.replaced.cancel();
            port.clients.set_has_successor();
            port.stop.cancel();
        }
    }

    /// Returns whether the port was taken over.
    async fn serve_one_request(
        &self,
        protection: Protection,
        succession: &Succession,
    ) -> io::Result<bool> {
        let (mut stream, _) = self.requests.accept().await?;
        if !is_same_user(&stream)? {
            return Ok(false);
        }

        let request = stream.read_u8().await?;
        let answer = if succession.draining.is_cancelled() {
            DRAINING
        } else if request == Request::Always as u8 {
            SERVING
        } else {
            return stream.write_u8(DECLINED).await.map(|()| false);
        };
        let data = [answer, succession.port_count, protection as u8];
        let send = || self.send_sockets(&stream, data);
        stream.async_io(Interest::WRITABLE, send).await?;

        // The stream just ends if the successor fails to start.
        Ok(stream.read_u8().await.is_ok_and(|byte| byte == TAKEN_OVER))
    }

    fn send_sockets(&self, stream: &UnixStream, data: [u8; 3]) -> io::Result<usize> {
        let sockets = [self.socket.as_fd(), self.requests.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&sockets)));

        let sent = rustix::net::sendmsg(
            stream,
            &[IoSlice::new(&data)],
            &mut control,
            SendFlags::empty(),
        );
        Ok(sent?)
    }
}

impl Predecessor {
    /// Whether it still serves the port. It sends nothing after its answer, so the stream becomes
    /// readable only when it stops or dies.
    pub(super) fn is_serving(&self) -> bool {
        let read = self.stream.try_read(&mut [0]);
        !self.is_draining && read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Whether it requires more of this port's clients than `protection`.
    pub(super) fn requires_more_than(&self, protection: Protection) -> bool {
        self.protection > protection as u8
    }

    /// Tells the predecessor to stop.
    pub(super) async fn release(mut self) {
        // It may have stopped already.
        let _ = self.stream.write_u8(TAKEN_OVER).await;
    }
}

/// Asks the balancer that listens on `address` for its socket.
pub(super) async fn request_port(
    address: SocketAddr,
    request: Request,
) -> Result<(TcpListener, Offer, Predecessor), HandoverError> {
    match tokio::time::timeout(ANSWER_TIMEOUT, exchange(address, request)).await {
        Ok(Ok(Some(port))) => Ok(port),
        Ok(Ok(None)) => Err(HandoverError::Declined),
        Ok(Err(_)) | Err(_) => Err(HandoverError::NotOffered),
    }
}

/// `None` if the other balancer declines.
async fn exchange(
    address: SocketAddr,
    request: Request,
) -> io::Result<Option<(TcpListener, Offer, Predecessor)>> {
    let stream = unix::UnixStream::connect_addr(&socket_name(address)?)?;
    stream.set_nonblocking(true)?;
    let mut stream = UnixStream::from_std(stream)?;
    if !is_same_user(&stream)? {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    stream.write_u8(request as u8).await?;
    let receive = || receive_sockets(&stream);
    let (data, sockets) = stream.async_io(Interest::READABLE, receive).await?;
    let [answer, port_count, protection] = data;
    if answer == DECLINED {
        return Ok(None);
    }
    let Ok([socket, requests]) = <[OwnedFd; 2]>::try_from(sockets) else {
        return Err(io::ErrorKind::InvalidData.into());
    };

    // The sockets are non-blocking already, because they share that flag with the predecessor's.
    let listener = TcpListener::from_std(socket.try_clone()?.into())?;
    let requests = UnixListener::from_std(requests.into())?;
    let predecessor = Predecessor {
        stream,
        is_draining: answer == DRAINING,
        port_count: port_count.into(),
        protection,
    };
    Ok(Some((listener, Offer { requests, socket }, predecessor)))
}

fn receive_sockets(stream: &UnixStream) -> io::Result<([u8; 3], Vec<OwnedFd>)> {
    let mut answer = [0; 3];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    rustix::net::recvmsg(
        stream,
        &mut [IoSliceMut::new(&mut answer)],
        &mut control,
        RecvFlags::empty(),
    )?;

    let mut sockets = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            sockets.extend(received);
        }
    }
    Ok((answer, sockets))
}

/// An abstract socket has no file permissions, so any local user can connect to it or take its
/// name.
fn is_same_user(stream: &UnixStream) -> io::Result<bool> {
    Ok(stream.peer_cred()?.uid() == rustix::process::geteuid().as_raw())
}

#[cfg(target_os = "linux")]
fn socket_name(address: SocketAddr) -> io::Result<unix::SocketAddr> {
    use std::os::linux::net::SocketAddrExt;

    unix::SocketAddr::from_abstract_name(format!("quorate-balancer/{address}"))
}

#[cfg(not(target_os = "linux"))]
fn socket_name(_address: SocketAddr) -> io::Result<unix::SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}
