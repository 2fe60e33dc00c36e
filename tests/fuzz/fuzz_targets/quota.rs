//! Fuzzes quota documents, reports and descriptors.

#![no_main]

starling_fuzz::libfuzzer_main!();
