//! Listening sockets of the API and of the proxies.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use starling_host::listen_hint::listen_hint;
use starling_host::sock_diag::find_port_owner;
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::task::{JoinSet, spawn_blocking};

use crate::error::Error;

const MAX_BACKLOG: u32 = 4096;
/// Pause after a failed accept, which usually means that no file descriptor is left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct Listener {
    socket: TcpListener,
    address: SocketAddr,
}

impl Listener {
    /// The error for a port in use names the process that has it.
    pub(crate) async fn bind(address: SocketAddr) -> Result<Self, Error> {
        let error = match Self::open(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => error,
        };
        let mut cause = error.to_string();
        if error.kind() == io::ErrorKind::AddrInUse
            && let Ok(Some(owner)) = spawn_blocking(move || find_port_owner(address)).await
        {
            cause = format!("address already in use by {owner}");
        }
        Err(Error::Bind { address, cause, hint: listen_hint(address, &error) })
    }

    fn open(address: SocketAddr) -> io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self { address: socket.local_addr()?, socket: socket.listen(MAX_BACKLOG)? })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Runs `handle` as a task for each connection. Dropping the future aborts these tasks.
    pub(crate) async fn serve<F>(self, mut handle: impl FnMut(TcpStream) -> F)
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = self.socket.accept() => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(handle(stream))),
                    Err(error) => {
                        tracing::warn!(address = %self.address, %error, "cannot accept a connection");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
            }
        }
    }
}

/// Resolves the `listen` field of a proxy. IPv4 is preferred: clients split the result at the colon.
pub(crate) async fn resolve(listen: &str) -> Result<SocketAddr, Error> {
    if listen.is_empty() {
        return Ok((Ipv4Addr::LOCALHOST, 0).into());
    }
    let found = lookup_host(with_default_host(listen, Ipv4Addr::UNSPECIFIED)).await;
    found
        .and_then(|addresses| addresses.min_by_key(SocketAddr::is_ipv6).ok_or(io::ErrorKind::NotFound.into()))
        .map_err(|cause| Error::Resolve { address: listen.to_owned(), cause })
}

/// Completes an address of the form `:PORT`.
pub(crate) fn with_default_host(address: &str, host: Ipv4Addr) -> String {
    if address.starts_with(':') { format!("{host}{address}") } else { address.to_owned() }
}
