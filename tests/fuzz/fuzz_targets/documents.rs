//! Fuzzes documents, forged or signed by an administrator.

#![no_main]

starling_fuzz::libfuzzer_main!();
