//! HTTP/1.1 to backends.
//!
//! This uses the parser `httparse` instead of hyper's client, which runs a task for each connection. Here, the task of the client's
//! connection writes the request and reads the response itself, which makes a request cheaper (docs/performance.md).
//!
//! | module | contents |
//! | --- | --- |
//! | [`request`], [`response`] | the format of messages, without I/O |
//! | [`connection`] | a socket and its buffers |
//! | [`exchange`] | one request and its response |
//! | [`pool`] | idle connections |

mod connection;
mod exchange;
mod pool;
mod request;
mod response;

pub(crate) use exchange::{Broken, Http1Body};
pub(crate) use pool::Http1Pool;
pub(crate) use request::Headers;
