//! The link gateway: connects this mesh with others, as its `MeshLink` documents say (`docs/internals/links.md`).
//!
//! - [`Gateway`]: follows the documents and the catalog on the main thread, and reports the imports
//! - [`Partner`]: what is known of the other mesh, and which of its nodes are trusted; no I/O
//! - `accept`, `dial`, `handshake`, `session`: the connections, on the shard threads
//! - [`replication`]: the offers of two gateways, exchanged with chitchat
//!
//! `starling-proxy` carries the calls.

mod accept;
mod bulk;
mod dial;
mod error;
mod exports;
mod files;
mod gateway;
mod handshake;
mod imports;
mod partner;
pub mod replication;
mod served_link;
mod session;
mod shard;
mod worker;

pub use error::LinkError;
pub use gateway::Gateway;
pub use imports::ImportedService;
pub use partner::Partner;
pub use served_link::ServedLink;
