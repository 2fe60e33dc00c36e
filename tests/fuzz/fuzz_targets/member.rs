//! Fuzzes a gossip engine with the messages of a hostile member that has valid keys.

#![no_main]

starling_fuzz::libfuzzer_main!();
