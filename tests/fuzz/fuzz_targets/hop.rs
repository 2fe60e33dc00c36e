//! Fuzzes frames and header messages between nodes.

#![no_main]

starling_fuzz::libfuzzer_main!();
