//! HTTP handling that several APIs share.
//!
//! | module | contents |
//! | --- | --- |
//! | `body` | reads request bodies within limits |
//! | `problem` | error responses as JSON |
//! | `browsers` | which web pages may send requests |
//! | `event_source` | keeps clients of server-sent events reconnecting |
//! | `write_guard` | rejects writes with a condition that their route would ignore |

pub(super) mod body;
pub(super) mod browsers;
pub(super) mod event_source;
pub(super) mod problem;
pub(super) mod write_guard;
