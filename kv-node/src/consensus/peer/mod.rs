//! The protocol between nodes, on the peer port.
//!
//! Members call each other with gRPC (`crates/proto/proto/quorate/peer.proto`). Every call of the
//! service `Peer` names the cluster and the target node, and any other node rejects it.
//!
//! | module | contents |
//! | --- | --- |
//! | `service` | handles gRPC calls from peers |
//! | `network`, `connection` | send gRPC calls to peers |
//! | `log_headers` | headers that describe the sender's log, to detect diverged histories |
//! | `release_gate`, `held_followers` | keep entries from followers whose release cannot read them |
//! | `stated_versions` | the earlier releases among the connected followers |
//! | `resolver` | resolves the host names of peers |
//! | `deadlines` | timeouts for calls to peers |
//! | `flow` | delays the announcement of a commit until the next entries are sent |
//! | `commit_interest` | lets a follower report whether any of its clients waits for commits |
//! | `delayed_acks` | delays responses that acknowledge no new entries |
//!
//! The port also serves rare calls outside Raft, which are in `cluster::control`.

pub(crate) mod commit_interest;
pub(crate) mod connection;
pub(crate) mod deadlines;
mod delayed_acks;
mod flow;
pub(crate) mod held_followers;
pub(crate) mod log_headers;
pub(crate) mod network;
pub(crate) mod release_gate;
pub(crate) mod resolver;
pub(crate) mod service;
pub(crate) mod stated_versions;
