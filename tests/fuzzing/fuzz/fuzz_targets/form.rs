//! Fuzzes the web app's parsers of forms, names, cursors and stored entries.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| webapp::fuzz::form(input));
