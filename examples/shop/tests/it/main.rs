//! The whole shop, started as its README says: storage nodes, the balancer and every service as
//! processes of their own.

// Helpers may unwrap too: a panic fails the test.
#![allow(clippy::unwrap_used)]

mod api;
mod failures;
mod goods;
mod grpc;
mod logs;
mod pages;
mod shop;
mod staff;
mod upgrade;
