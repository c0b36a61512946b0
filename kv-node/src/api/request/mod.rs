//! The protocol-independent path of a request from a service to the data.
//!
//! | module | contents |
//! | --- | --- |
//! | `session`, `calls` | the only path to the data: authenticates the caller, checks the request, makes reads linearizable |
//! | `token` | whether a token is valid |
//! | `guard` | who may call which gRPC method |
//! | `accounting` | records requests in the audit log and the per-client counts |

pub(super) mod accounting;
pub(super) mod calls;
pub(super) mod guard;
#[cfg(feature = "planted")]
pub(super) mod planted;
pub(super) mod session;
mod token;
