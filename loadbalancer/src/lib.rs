//! Quorate's load balancer: a reverse proxy for the storage nodes (gRPC and HTTP) and the web apps
//! (HTTP).
//!
//! - Requests, not connections, are distributed evenly. Bodies and streams of any length pass
//!   through in both directions, including trailers.
//! - A request is retried on another backend only if the first one certainly did not execute it, or
//!   if it is safe to repeat. If no backend answers, the client learns whether the request may have
//!   been executed.
//!
//! A request passes through `kv_serve`, `proxy`, `routes` (which chooses a service), `cache`,
//! `forward`, `pool` (which chooses a `backend`) and `upstream` (its connections). `request` and
//! `response` have the messages themselves.
//!
//! In the background, `discovery` and `services` find backends, `cluster` keeps out the nodes of
//! other clusters, and `check` decides which backends are usable. `telemetry` measures, and `stats`
//! reports. `flags` turns the command line into the `config` with which `balancer` starts it all.

// `println!` and `eprintln!` panic if their output is closed: use `outln!` and `errln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod backend;
mod balancer;
mod cache;
mod check;
mod cluster;
pub mod commands;
mod config;
mod discovery;
mod flags;
mod forward;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod pool;
mod proxy;
mod request;
mod response;
mod routes;
mod services;
mod stats;
mod telemetry;
mod upstream;

pub use backend::Kind;
pub use balancer::{Balancer, StartError};
pub use check::CheckTiming;
pub use config::{Handover, ListenerLimits, PoolConfig, PublishedPorts, Redirect, Settings};
pub use flags::{args::Args, run};
pub use request::client_info::{AddressRange, InvalidRange};
pub use telemetry::access_log::{AccessLog, Format};
// A directory of static files that are served below a path.
pub use backend::health::{State, Thresholds};
pub use response::files::Files;
// The user as whom the balancer authenticates to the storage nodes.
pub use flags::tls::TlsArgs;
pub use stats::{BackendSnapshot, PoolSnapshot, Snapshot, Stats};
pub use upstream::Limits;
pub use upstream::login::Login;
pub use upstream::resolve::Resolve;
pub use upstream::seed::Seed;

/// The tables from which the reference is generated.
pub mod reference {
    pub use crate::response::error::{ErrorRow, all_errors};
    pub use crate::stats::prometheus::all_metrics;
}
