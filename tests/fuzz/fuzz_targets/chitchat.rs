//! Fuzzes chitchat messages and compressed deltas.

#![no_main]

starling_fuzz::libfuzzer_main!();
