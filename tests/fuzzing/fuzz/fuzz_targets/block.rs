//! Fuzzes the decoding of a block, the unit in which the store keeps its records.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_store::fuzz::block(input));
