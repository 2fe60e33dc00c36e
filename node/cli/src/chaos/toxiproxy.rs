//! `starling chaos toxiproxy`: serves the API of Toxiproxy.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

use starling_proto::Finding;
use tracing::level_filters::LevelFilter;

use crate::documents::sign::read_text;
use crate::failure::Failure;
use crate::log::start_log;
use crate::output::{self, write_stdout};
use crate::runtime::ShutdownSignals;

/// Maximum size of the file of `toxiproxy --config`, in bytes.
const MAX_PROXIES_FILE: u64 = 1 << 20;

/// Parses an address, or resolves a name with a port. Prefers IPv4, which most clients dial.
pub(super) fn listen_address(text: &str) -> Result<SocketAddr, String> {
    let found = text.to_socket_addrs().map_err(|error| format!("{error}; write an address such as 127.0.0.1:8474"))?;
    found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| "the name has no address".to_owned())
}

pub(super) async fn serve_toxiproxy(listen: SocketAddr, config: Option<&Path>) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::listen()?;
    let _log = start_log(LevelFilter::INFO);
    starling_host::fd_limit::raise_fd_limit();

    let server = starling_toxiproxy::Server::bind(listen).await.map_err(Failure::failed)?;
    if let Some(file) = config {
        let populated = server.populate(read_text(file, MAX_PROXIES_FILE)?.as_bytes()).await;
        populated.map_err(|error| Failure::failed(format!("{}: {error}", file.display())))?;
    }

    if !listen.ip().is_loopback() {
        let message = format!("the API has no authentication: whoever reaches {listen} can connect through this host");
        output::report(&Finding::warning(message));
    }

    write_stdout(&format!("listening on {}\n", server.address()))?;
    tokio::select! {
        () = server.run() => Err(Failure::failed("the server has stopped")),
        _ = signals.next() => Ok(()),
    }
}
