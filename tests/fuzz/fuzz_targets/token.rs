//! Fuzzes join tokens and their grants.

#![no_main]

starling_fuzz::libfuzzer_main!();
