//! Tests the balancer on real sockets, in front of small test servers.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod balance;
mod connections;
mod discovery;
mod lifecycle;
mod limits;
mod observe;
mod retry;
mod support;
mod tls;
mod upload;
mod web;
