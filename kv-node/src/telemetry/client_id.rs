//! Identifies the client that uses a shared resource.

use std::{fmt, net::IpAddr, sync::Arc};

/// A client, identified as precisely as a node can.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ClientId {
    /// An authenticated user, at any address.
    User(Arc<str>),
    /// The address of any other client. Behind a proxy, it is the one that the proxy reports.
    Address(IpAddr),
    /// Neither is known.
    #[default]
    Unknown,
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientId::User(name) => write!(f, "user {name:?}"),
            ClientId::Address(address) => write!(f, "address {address}"),
            ClientId::Unknown => f.write_str("an unknown client"),
        }
    }
}
