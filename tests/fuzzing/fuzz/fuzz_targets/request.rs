//! Fuzzes the handling of the protobuf messages that a node receives. The first byte of the input
//! selects the type of the message, and the rest is its encoding.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_node::fuzz::request(input));
