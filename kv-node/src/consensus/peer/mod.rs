//! The protocol between nodes, on the peer port.
//!
//! | module | contents |
//! | --- | --- |
//! | `service` | handles gRPC calls from peers |
//! | `network`, `connection` | send gRPC calls to peers |
//! | `flow` | the order of requests and responses on which openraft relies |
//!
//! The port also serves rare calls outside Raft, which are in `cluster::control`.

pub(crate) mod connection;
mod flow;
pub(crate) mod network;
pub(crate) mod service;
