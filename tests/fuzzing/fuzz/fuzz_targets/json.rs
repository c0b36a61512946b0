//! Fuzzes the request parser of etcd's JSON gateway. The first byte of the input selects the
//! method, and the rest is the body.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_node::fuzz::json(input));
