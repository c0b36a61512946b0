//! The responses that clients get: the bodies of backends, and what the balancer answers itself.

pub(crate) mod body;
pub(crate) mod error;
pub(crate) mod error_page;
pub(crate) mod files;
pub(crate) mod grpc_status;
pub(crate) mod redirect;
mod stall;
