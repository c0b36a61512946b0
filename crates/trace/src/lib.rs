//! Distributed tracing: follows a request through all programs that it passes.
//!
//! Programs pass the [`Context`] of a request on in the header `traceparent`. Each of them can
//! record a `Span`, the time that it spent on the request, and export it to a collector such as
//! Jaeger. Without a collector, contexts are still passed on.
//!
//! ```
//! use quorate_trace::{Context, Span};
//!
//! let incoming = http::Request::get("/orders").body(()).unwrap();
//! let span = Span::start("GET", Context::of(incoming.headers()));
//! let mut outgoing = http::Request::get("/stock").body(()).unwrap();
//! span.context().write(outgoing.headers_mut());
//! assert_eq!(Context::of(outgoing.headers()), Some(span.context()));
//! ```
//!
//! Spans and their export need the default feature `export`.

mod context;
#[cfg(feature = "export")]
mod conventions;
#[cfg(feature = "export")]
mod export;
mod request_id;
#[cfg(feature = "export")]
mod span;

// `within` runs a future with a `Context`, which `current` returns inside that future.
pub use context::{Context, current, within};
#[cfg(feature = "export")]
pub use export::{ExportError, export, export_from_env, shutdown};
pub use request_id::{REQUEST_ID, request_id};
#[cfg(feature = "export")]
pub use span::Span;
