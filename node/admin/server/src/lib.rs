//! The server of the admin API. The node implements [`Source`].
//!
//! The Unix socket (mode 0600) serves everything. TCP on loopback is read-only, for browsers and scrapers of this host.
//! TCP on other addresses serves only `/metrics`, `/live` and `/ready`, because clients are not authenticated.

mod mesh_view;
mod prometheus;
mod routes;
mod server;
mod source;

pub use mesh_view::{LIVE_SECONDS, Members, MeshView};
pub use prometheus::{Inventory, InventoryNode};
pub use routes::{RemoteReader, dashboard_files, error_response, mesh_routes, require_local_host};
pub use server::{AdminError, Server, serve_routes};
pub use source::Source;
