//! Fuzzes the HTTP/1.1 parsers against hyper.

#![no_main]

starling_fuzz::libfuzzer_main!();
