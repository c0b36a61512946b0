//! The protocol-independent path of a request from a service to the data.
//!
//! | module | contents |
//! | --- | --- |
//! | `session`, `calls` | the only path to the data: authenticates the caller, checks the request, makes reads linearizable |
//! | `guard` | who may call which gRPC method |
//! | `client`, `leader_wait` | the kinds of clients, and how long each waits at a member that cannot serve |
//! | `accounting` | records requests in the audit log and the per-client counts |

pub(super) mod accounting;
pub(super) mod calls;
pub(super) mod client;
pub(super) mod guard;
pub(super) mod leader_wait;
#[cfg(feature = "planted")]
pub(super) mod planted;
pub(super) mod session;
