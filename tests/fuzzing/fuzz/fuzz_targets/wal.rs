//! Opens a Raft log whose segment files are made from the input. If it opens, it must work.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kv_wal::fuzz::segments(input));
