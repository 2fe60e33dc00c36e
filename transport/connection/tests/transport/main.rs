//! Tests of the public API with real sockets on loopback and generated certificates.

mod both_protocols;
mod connection_pool;
mod credentials;
mod datagrams;
mod edge_files;
mod files;
mod fixture;
mod handshake;
mod hostile;
mod migration;
mod moves;
mod outage;
mod relay;
mod restart;
mod shards;
mod silence;
mod streams;
mod tcp_fallback;
mod tcp_relay;
