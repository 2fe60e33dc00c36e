//! Fuzzes HTTP/1.1 requests and responses.

#![no_main]

starling_fuzz::libfuzzer_main!();
