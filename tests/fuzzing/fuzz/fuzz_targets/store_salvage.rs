//! Fuzzes the salvage of a damaged store.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_store::fuzz::store_salvage(input));
