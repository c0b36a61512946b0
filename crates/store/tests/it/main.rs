//! Tests the store through its API: its properties, its formats, and what it does after crashes and
//! damage.

mod authors;
mod common;
mod crash;
mod damage;
mod engine_golden;
mod formats;
mod history;
mod properties;
mod retained;
mod salvage;
mod space;
mod store;
