//! The protocol-independent path of a request from a service to the data.
//!
//! | module | contents |
//! | --- | --- |
//! | `session`, `calls` | the only path to the data: authenticates the caller, checks the request, makes reads linearizable |
//! | `token` | whether a token is valid |
//! | `guard` | who may call which gRPC method |
//! | `accounting` | records requests in the audit log and the per-client counts |
//! | `watch_permit` | checks the permission of a watch for as long as it is open |
//! | `fair_queue`, `write_queue` | make clients take turns at scans and writes |
//! | `no_space` | distinguishes an exceeded prefix quota from a full store |

pub(super) mod accounting;
pub(super) mod calls;
mod fair_queue;
pub(super) mod guard;
mod no_space;
#[cfg(feature = "planted")]
pub(super) mod planted;
pub(super) mod session;
mod token;
pub(super) mod watch_permit;
mod write_queue;
