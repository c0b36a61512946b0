//! The whole shop, started as its README says: storage nodes, the balancer and every service as
//! processes of their own.

// A test ends at the first thing that is not as it should be, in its helpers too.
#![allow(clippy::unwrap_used)]

mod api;
mod failures;
mod goods;
mod logs;
mod pages;
mod shop;
mod upgrade;
