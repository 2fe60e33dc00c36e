//! Fuzzes request paths and the path patterns of policies.

#![no_main]

starling_fuzz::libfuzzer_main!();
