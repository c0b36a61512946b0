//! Fuzzes the client's readers of stored documents and announcements.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_client::fuzz::document(input));
