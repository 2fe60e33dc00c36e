//! Fuzzes the SOCKS5 handshake.

#![no_main]

starling_fuzz::libfuzzer_main!();
