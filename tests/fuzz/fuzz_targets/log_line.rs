//! Fuzzes application log lines and the journal export format.

#![no_main]

starling_fuzz::libfuzzer_main!();
