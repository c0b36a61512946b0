//! The whole shop, started as its README says: storage nodes, the balancer and every service as
//! processes of their own.

// A test ends at the first thing that is not as it should be, in its helpers too.
#![allow(clippy::unwrap_used)]

mod api;
#[path = "../../../../tests/fixtures/demo.rs"]
mod demo;
mod failures;
#[path = "../../../../tests/fixtures/mod.rs"]
mod fixtures;
mod goods;
mod logs;
mod pages;
#[path = "../../../../tests/harness/programs.rs"]
mod programs;
mod shop;
mod upgrade;
#[path = "../../../../tests/harness/wait.rs"]
mod wait;
