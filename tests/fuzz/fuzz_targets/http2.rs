//! Fuzzes the filter for HTTP/2 header blocks.

#![no_main]

starling_fuzz::libfuzzer_main!();
