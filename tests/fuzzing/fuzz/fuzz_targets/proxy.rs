//! Fuzzes the balancer's parsers of requests, responses and announcements.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| loadbalancer::fuzz::proxy(input));
