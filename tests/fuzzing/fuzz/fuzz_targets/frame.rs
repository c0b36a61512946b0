//! Fuzzes the decoding of frames, the checksummed encoding of what nodes store and exchange.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_node::fuzz::frame(input));
