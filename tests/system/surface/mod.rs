//! Compares the public interface of the real binary, such as its routes, metrics and exit codes,
//! with the snapshots in `snapshots/`. See README.md in this directory.
//!
//! The tables in these modules only select what is run. A test fails if an entry of its snapshot is
//! not observed, so removing a row from a table fails it. It also fails if an observed entry is
//! new, so it must trigger and wait for any entry that appears only after some event.

mod command_fields;
mod exit_codes;
mod fields;
mod links;
mod metrics;
mod openapi;
mod program;
mod reports;
mod routes;
mod rpc;
mod servers;
mod variables;
