//! Fuzzes the reader of archive segments, which hold the changes between full backups.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_archive::fuzz::segment(input));
