//! Installs a snapshot made from the input. If it is accepted, the store must be usable.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_store::fuzz::snapshot(input));
