//! Tests of the web app over HTTP. They are one program, so that their common code is compiled
//! once.

mod api;
mod common;
mod events;
mod failures;
mod pages;
