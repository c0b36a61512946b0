//! Fuzzes the parser of the store's `CURRENT` file, which names the copy of the data in use.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_store::fuzz::current(input));
