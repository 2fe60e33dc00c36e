//! Fuzzes the multiplexer of streams over TCP.

#![no_main]

starling_fuzz::libfuzzer_main!();
