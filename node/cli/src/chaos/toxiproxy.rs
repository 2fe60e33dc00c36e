//! `starling chaos toxiproxy`: serves the API of Toxiproxy.

use std::net::SocketAddr;
use std::path::Path;

use crate::documents::sign::read_text;
use crate::failure::Failure;
use crate::output::write_stdout;
use crate::runtime::ShutdownSignals;

/// Maximum size of the file of `toxiproxy --config`, in bytes.
const MAX_PROXIES_FILE: u64 = 1 << 20;

pub(super) async fn serve_toxiproxy(listen: SocketAddr, config: Option<&Path>) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::listen()?;
    starling_host::fd_limit::raise_fd_limit();
    let server = starling_toxiproxy::Server::bind(listen).await.map_err(Failure::failed)?;
    if let Some(file) = config {
        let populated = server.populate(read_text(file, MAX_PROXIES_FILE)?.as_bytes()).await;
        populated.map_err(|error| Failure::failed(format!("{}: {error}", file.display())))?;
    }
    if !listen.ip().is_loopback() {
        eprintln!("warning: the API has no authentication: whoever reaches {listen} can connect through this host");
    }
    write_stdout(&format!("listening on {}\n", server.address()))?;
    tokio::select! {
        () = server.run() => Err(Failure::failed("the server has stopped")),
        _ = signals.next() => Ok(()),
    }
}
