//! Tests the store through its API: its laws, its formats, and what it does after crashes and
//! damage.

mod authors;
mod common;
mod crash;
mod damage;
mod engine_golden;
mod formats;
mod history;
mod laws;
mod retained;
mod salvage;
mod space;
mod store;
