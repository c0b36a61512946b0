//! What the services of the examples have in common: flags, logs, errors as JSON, startup and
//! shutdown.
//!
//! A service connects to the store, listens on a port, and announces its address in the store. The
//! balancer finds it there.
//!
//! ```no_run
//! use axum::{Router, routing::get};
//! use example_service::{Args, Service};
//!
//! # async fn example(args: Args) -> anyhow::Result<()> {
//! let service = Service::open(&args, "greeter")?;
//! let router = Router::new().route("/greeting", get(async || "Hello!"));
//! service.serve(&["/greeting"], router).await
//! # }
//! ```

mod http;
mod id;
mod input;
mod layers;
mod logging;
mod password;
mod problem;
mod request_id;
mod runtime;
mod service;
mod setup;
mod visible;

// An HTTP client.
pub use http::Http;
pub use id::{new_id, new_secret};
// `Input` extracts the JSON body of a request.
pub use input::{BODY_BYTES_MAX, Input};
// Parses the command line.
pub use kv_process::settings::parse;
// Middleware that traces and logs each request.
pub use layers::observe;
// `log` initializes logging to standard error.
pub use logging::{LogArgs, log};
pub use password::read_password;
// An error response: a status and a JSON body.
pub use problem::Problem;
pub use request_id::RequestId;
pub use runtime::block_on;
pub use service::{Args, Service, retry};
pub use setup::{Rights, Setup};
pub use visible::check_visible;
