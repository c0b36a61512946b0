//! Fuzzes the code that replaces invalid `:authority` headers in an HTTP/2 byte stream.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_serve::fuzz::authority(input));
