//! Fuzzes gossip datagrams, with and without the group key.

#![no_main]

starling_fuzz::libfuzzer_main!();
