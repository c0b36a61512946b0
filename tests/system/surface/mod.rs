//! Compares the public interface of the real binary, such as its routes, metrics and exit codes,
//! with the listings in tests/surface, which record the interface of each release. See
//! tests/surface/README.md.
//!
//! The tables in these modules only select what is run. A test fails if a listed entry is not
//! observed, so removing a row from a table fails it. It also fails if an observed entry is not
//! listed, so it must trigger and wait for any entry that appears only after some event.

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
