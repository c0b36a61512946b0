//! Opens a store whose storage engine has the input as keys and values. If it opens, it must work.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_store::fuzz::engine(input));
