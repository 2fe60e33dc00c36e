//! Fuzzes the offers of a linked mesh, through chitchat.

#![no_main]

starling_fuzz::libfuzzer_main!();
