//! The protocol between nodes, on the peer port.
//!
//! Members call each other with gRPC (`crates/proto/proto/quorate/peer.proto`). Every call of the
//! service `Peer` names the cluster and the target node, and any other node rejects it.
//!
//! | module | contents |
//! | --- | --- |
//! | `service` | handles gRPC calls from peers |
//! | `network`, `connection` | send gRPC calls to peers |
//! | `log_headers` | says which history a call belongs to |
//! | `resolver` | finds their addresses |
//! | `deadlines` | how long they wait |
//! | `flow` | holds back requests that can wait for the next one |
//! | `commit_interest` | lets a follower say whether anybody waits for commits |
//! | `delayed_acks` | holds back responses that confirm nothing new |
//!
//! The port also serves rare calls outside Raft, which are in `cluster::control`.

pub(crate) mod commit_interest;
pub(crate) mod connection;
pub(crate) mod deadlines;
mod delayed_acks;
mod flow;
pub(crate) mod log_headers;
pub(crate) mod network;
pub(crate) mod resolver;
pub(crate) mod service;
