//! Fuzzes the loading of a revocation list, and its effect on a handshake.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_tls::fuzz::revocation_list(input));
