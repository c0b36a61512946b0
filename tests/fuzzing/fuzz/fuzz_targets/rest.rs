//! Fuzzes how a node parses requests to its REST API.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_node::fuzz::rest(input));
