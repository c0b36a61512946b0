//! Takes the place of the crate of the same name (`[patch.crates-io]` in Cargo.toml).
//!
//! openraft depends on display-more, which depends on chrono-tz but does not use it. The original generates the tables of all time
//! zones while it is built, which takes a dozen more crates.
