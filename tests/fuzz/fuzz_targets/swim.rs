//! Fuzzes SWIM packets.

#![no_main]

starling_fuzz::libfuzzer_main!();
