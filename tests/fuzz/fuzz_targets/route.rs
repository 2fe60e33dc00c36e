//! Fuzzes route, fault and policy documents, and baggage.

#![no_main]

starling_fuzz::libfuzzer_main!();
