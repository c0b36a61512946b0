//! Observes what the real program offers, and checks it against the listings: see
//! tests/surface/README.md.
//!
//! The tables here only say what is tried. What is promised is in the listings, so removing a row
//! fails the test as well. So does an entry that is not listed: what appears only after an event
//! must be provoked and awaited.
//!
//! The *listings* are files that name the public interface of each release, such as its routes,
//! metrics and exit codes.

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
