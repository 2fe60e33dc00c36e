//! Fuzzes catalog records, forged or signed by their owner.

#![no_main]

starling_fuzz::libfuzzer_main!();
