//! Fuzzes enrollment requests, responses and certificates.

#![no_main]

starling_fuzz::libfuzzer_main!();
