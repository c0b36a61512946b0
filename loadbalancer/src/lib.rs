//! Quorate's load balancer: a reverse proxy for the storage nodes (gRPC and HTTP) and the web apps
//! (HTTP).
//!
//! - Requests, not connections, are distributed evenly. Bodies and streams of any length pass
//!   through in both directions, including trailers.
//! - A request is retried on another backend only if the first one certainly did not execute it, or
//!   if it is safe to repeat. If no backend answers, the client learns whether the request may have
//!   been executed.
//!
//! The path of a request: `kv_serve` → `proxy` → `routes` (chooses a service) → `forward` → `pool`
//! (chooses a backend) → `upstream` (connection) → `body` (response). In the background,
//! `discovery` and `services` find backends, and `check` and `health` decide which ones are usable.
//! `stats` reports on everything, and `reporter` sends a summary to the nodes.

// `println!` and `eprintln!` panic if their output is closed: use `outln!` and `errln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod access_log;
mod args;
mod backend;
mod balancer;
mod body;
mod budget;
mod cache;
mod check;
mod client_info;
mod cluster;
pub mod commands;
mod compat;
mod config;
mod discovery;
mod error_page;
mod error_response;
mod exposure;
mod failing_paths;
mod files;
mod flags;
mod forward;
mod grpc_status;
mod headers;
mod health;
mod histogram;
mod history;
mod listener;
mod login;
mod members;
mod pool;
mod protocol;
mod proxy;
mod public;
mod redirect;
mod replay;
mod reporter;
mod request_path;
mod request_trace;
mod resend;
mod resolve;
mod responses;
mod round_robin;
mod route_path;
mod routes;
mod seed;
mod service_health;
mod services;
mod shares;
mod stats;
mod tasks;
mod terms;
mod tls;
mod upstream;

pub use access_log::{AccessLog, Format};
pub use args::Options;
pub use backend::Kind;
pub use balancer::{Balancer, StartError};
pub use check::CheckTiming;
pub use client_info::{AddressRange, InvalidRange};
pub use compat::{Config, run};
pub use config::{ListenerLimits, PoolConfig, Redirect};
// A directory of static files that are served below a path.
pub use files::Files;
pub use health::{State, Thresholds};
// The user as whom the balancer authenticates to the storage nodes.
pub use login::Login;
pub use resolve::Resolve;
// The host and port of a backend.
pub use seed::Seed;
pub use stats::{BackendSnapshot, PoolSnapshot, Snapshot, Stats};
pub use tls::TlsArgs;
pub use upstream::Limits;

/// The command line of `quorate balancer`.
pub mod cli {
    pub use crate::args::{Args, Options};
    pub use crate::client_info::{AddressRange, InvalidRange};
    pub use crate::compat::Flags;
}

/// For the program `quorate`, and for tests. Not part of the public interface.
#[doc(hidden)]
pub mod internals {
    pub use crate::config::Settings;
    pub use crate::flags::AllFlags;
}
