//! Fuzzes the reader of backup files.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_backup::fuzz::file(input));
