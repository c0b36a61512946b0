//! Tests of whole nodes, which run in the test's process.
//!
//! `cargo test` runs them all in one process. A test of process-wide state needs
//! [`common::run_in_child_process`].

#![allow(clippy::unwrap_used, reason = "a test that panics fails")]

mod api_server;
mod cluster;
mod common;
mod embedding;
mod log_suite;
mod openraft_assumptions;
mod tls;
mod watch;
