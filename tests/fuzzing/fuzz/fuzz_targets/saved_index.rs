//! Fuzzes the loading of the saved index: the copy of the key index that a store keeps on disk.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_store::fuzz::saved_index(input));
