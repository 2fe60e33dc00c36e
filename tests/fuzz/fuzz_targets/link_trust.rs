//! Fuzzes the handshake messages, documents and certificates of a linked mesh.

#![no_main]

starling_fuzz::libfuzzer_main!();
