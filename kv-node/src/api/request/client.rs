//! Identifies a client's library from its request, because libraries differ in which errors they retry.

use http::{
    Extensions, HeaderMap,
    header::{CONTENT_TYPE, USER_AGENT},
};

use crate::security::auth::Source;

/// The kinds of clients, by how they react to errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Client {
    /// etcd's client library for Go, which Kubernetes and etcdctl use.
    EtcdGo,
    /// Our own library.
    Quorate,
    /// Any other client of gRPC. It may not try again.
    Grpc,
    /// A client of the JSON gateway or of the REST API.
    Http,
}

impl Client {
    pub(in crate::api) fn of(headers: &HeaderMap) -> Client {
        let content_type = headers.get(CONTENT_TYPE);
        if !content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
            Client::Http
        } else if headers.contains_key("client-api-version") {
            Client::EtcdGo
        } else if headers.contains_key(USER_AGENT) {
            Client::Grpc
        } else {
            // Other gRPC libraries identify themselves in the user agent. No release of our client does.
            Client::Quorate
        }
    }

    /// The client of a call that has reached one of etcd's services. The JSON gateway calls those without a user agent, and adds the
    /// [`Source`] of its client. It counts as [`Client::Grpc`], because programs written for etcd use it.
    pub(in crate::api) fn of_call(headers: &HeaderMap, extensions: &Extensions) -> Client {
        match Client::of(headers) {
            Client::Quorate if extensions.get::<Source>().is_some() => Client::Grpc,
            client => client,
        }
    }
}
