//! Fuzzes the small JSON texts that a node reads from requests, headers and files.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_node::fuzz::node_json(input));
