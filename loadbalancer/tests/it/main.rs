//! Tests the balancer on real sockets, in front of small test servers.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod balance;
mod cache;
mod checks;
mod connections;
mod discovery;
mod grpc_messages;
mod hold;
mod http2;
mod lifecycle;
mod limits;
mod logins;
mod observe;
mod paths;
mod proxies;
mod request_faults;
mod resend;
mod retry;
mod slow_peers;
mod support;
mod tls;
mod traces;
mod upload;
mod web;
mod websocket;
