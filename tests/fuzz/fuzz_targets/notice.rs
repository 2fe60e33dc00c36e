//! Fuzzes gossip notices.

#![no_main]

starling_fuzz::libfuzzer_main!();
