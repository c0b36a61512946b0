//! Fuzzes the client's parsers for prompt lines, completions, arguments and transactions.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_cli::fuzz::line(input));
