//! Fuzzes the requests of a linked mesh.

#![no_main]

starling_fuzz::libfuzzer_main!();
