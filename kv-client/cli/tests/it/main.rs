//! Tests the client and its command line against servers with scripted failures.

#![allow(clippy::unwrap_used, reason = "a test that panics fails")]

mod bench;
mod bench_kube;
mod commands;
mod connection_limit;
mod edit;
mod exit_codes;
mod formats;
mod launcher;
mod oracle;
mod prefixes;
mod process;
mod recover;
mod retries;
mod support;
mod tls;
mod watching;
