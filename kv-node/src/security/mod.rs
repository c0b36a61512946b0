//! Authentication and transport security: passwords and tokens (`auth`), and the certificates of
//! the ports (`tls`).
//!
//! May import `format`, `telemetry` and `runtime`. It knows nothing of Raft; what a user may do is
//! decided in `kv_core`.

pub(crate) mod auth;
pub(crate) mod tls;
