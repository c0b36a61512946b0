//! Fuzzes the verification of a client's certificate chain.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_tls::fuzz::certificate(input));
