//! The etcd v3 wire types and services, and the protocol between Quorate's nodes.
//!
//! Generated from `proto/`; `tests/generated.rs` keeps it up to date. `bytes` fields are
//! [`bytes::Bytes`], so that a value is shared and not copied on its way from the socket to the
//! log.

pub mod body;
pub mod cluster;
pub mod codec;
pub mod copies;
pub mod diagnosis;
pub mod history;
mod http2_errors;
#[doc(hidden)]
pub mod internals;
mod methods;
pub mod origin;
pub mod rewrite;
pub mod usage;

pub use http2_errors::{was_cut_off, was_no_grpc, was_refused};
pub use methods::{Call, Kind, Method, Service};

/// All services and messages as an encoded `FileDescriptorSet`, for handling messages by name.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/descriptors.bin");

/// etcd's permissions.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
pub mod authpb {
    include!("generated/authpb.rs");
}

/// etcd's key-value record and watch event.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
pub mod mvccpb {
    include!("generated/mvccpb.rs");
}

/// etcd's services and their messages.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}

/// etcd's Lock service.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}

/// etcd's Election service.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}

/// The protocol between nodes.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
pub mod peer {
    include!("generated/quorate.peer.v1.rs");
}
