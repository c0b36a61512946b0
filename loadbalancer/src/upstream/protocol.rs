//! The protocols that backends speak.

/// What a backend speaks on its port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// HTTP/1.1. Storage nodes also get gRPC calls, over HTTP/2.
    #[default]
    Http,
    /// HTTP/2 for all requests. Without TLS, the connection starts in HTTP/2, with no upgrade.
    Http2,
    /// As [`Protocol::Http2`], but checked with gRPC's health service.
    Grpc,
}
