//! Opens the ports of a balancer, or takes them over from another one ([`super::handover`]).

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpListener;

use super::error::StartError;
use super::handover::{self, HandoverError, Offer, Predecessor, Protection, Request};
use crate::backend::Kind;
use crate::config::{Handover, PoolConfig, Settings};

/// The sockets of a balancer, which are all bound before anything starts.
pub(super) struct BoundListeners {
    pub pools: Vec<BoundPool>,
    pub stats: BoundPort,
    /// The socket that redirects clients to HTTPS, and the port that they are sent to.
    pub redirect: Option<(BoundPort, u16)>,
}

/// The socket for the clients of a pool.
pub(super) struct BoundPool {
    pub kind: Kind,
    pub config: PoolConfig,
    pub port: BoundPort,
}

/// A listening socket.
pub(super) struct BoundPort {
    /// The flag that sets the address, for error messages.
    pub flag: &'static str,
    /// The actual address, which differs from the configured one if that has port 0.
    pub address: SocketAddr,
    pub listener: TcpListener,
    pub protection: Protection,
    /// `None` if the port cannot be passed on to another balancer.
    pub offer: Option<Offer>,
    /// Set if the socket comes from another balancer.
    pub predecessor: Option<Predecessor>,
}

impl BoundListeners {
    pub(super) async fn bind(settings: &Settings) -> Result<BoundListeners, StartError> {
        let handover = settings.handover;

        let mut pools = Vec::new();
        for (kind, config) in [(Kind::Node, &settings.nodes), (Kind::Web, &settings.web)] {
            if let Some(config) = config.clone() {
                let mut port = BoundPort::open(config.flag, config.listen, handover).await?;
                port.protection = Protection::from_tls(config.tls.as_ref());
                pools.push(BoundPool { kind, config, port });
            }
        }
        let stats = BoundPort::open("--listen-stats", settings.stats, handover).await?;

        let mut redirect = None;
        if let Some(config) = settings.redirect {
            let port = BoundPort::open("--redirect-http", config.listen, handover).await?;
            redirect = Some((port, config.https_port));
        }

        Ok(BoundListeners {
            pools,
            stats,
            redirect,
        })
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = &BoundPort> {
        let pools = self.pools.iter().map(|pool| &pool.port);
        let redirect = self.redirect.iter().map(|(port, _)| port);
        pools.chain([&self.stats]).chain(redirect)
    }
}

impl BoundPort {
    async fn open(
        flag: &'static str,
        addr: SocketAddr,
        handover: Handover,
    ) -> Result<BoundPort, StartError> {
        let request = match handover {
            Handover::Disabled => None,
            Handover::FromDraining => Some(Request::IfDraining),
            Handover::TakeOver => Some(Request::Always),
        };

        let opened = match (BoundPort::bind(flag, addr, handover), request) {
            (Err(error), Some(request)) if error.kind() == io::ErrorKind::AddrInUse => {
                BoundPort::take_over(flag, addr, handover, request).await
            }
            (result, _) => result,
        };
        opened.map_err(|source| StartError::Bind { flag, addr, source })
    }

    fn bind(flag: &'static str, addr: SocketAddr, handover: Handover) -> io::Result<BoundPort> {
        let listener = kv_serve::bind(addr)?;
        let address = listener.local_addr()?;

        let offer = match (handover != Handover::Disabled).then(|| Offer::new(&listener)) {
            Some(Err(error)) if error.kind() != io::ErrorKind::Unsupported => {
                tracing::warn!(%address, %error, "--take-over will not be able to replace this balancer");
                None
            }
            offer => offer.and_then(Result::ok),
        };
        Ok(BoundPort {
            flag,
            address,
            listener,
            protection: Protection::Plain,
            offer,
            predecessor: None,
        })
    }

    async fn take_over(
        flag: &'static str,
        address: SocketAddr,
        handover: Handover,
        request: Request,
    ) -> io::Result<BoundPort> {
        let cause = match handover::request_port(address, request).await {
            Ok((listener, offer, predecessor)) => {
                return Ok(BoundPort {
                    flag,
                    address,
                    listener,
                    protection: Protection::Plain,
                    offer: Some(offer),
                    predecessor: Some(predecessor),
                });
            }
            Err(cause) => cause,
        };

        // A balancer that was stopping may have closed the port in the meantime.
        BoundPort::bind(flag, address, handover).map_err(|error| match (&cause, request) {
            (HandoverError::NotOffered, Request::IfDraining) => error,
            _ => io::Error::new(error.kind(), cause),
        })
    }
}
