//! The listeners of the admin API: a Unix socket and a TCP address.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use socket2::{Domain, SockAddr, Socket, Type};
use starling_config as config;
use starling_host::fd_limit::FdReserve;
use starling_host::loopback;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::Source;
use crate::routes::{Access, router};

/// Concurrent connections per listener. More wait in its backlog.
const MAX_CONNECTIONS: usize = 64;
/// Timeout for a request head, including the idle time before it.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum lifetime of a connection, so that a client that never reads frees its slot.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_HEAD_BYTES: usize = 16 * 1024;
/// Time for open requests to finish at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed `accept` (out of file descriptors), so that the loop does not spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const BACKLOG: i32 = 64;

/// Why the admin API cannot listen.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// Another agent listens on the socket.
    #[error("another agent answers at {}", path.display())]
    Taken {
        /// The socket.
        path: PathBuf,
    },
    /// The path is another kind of file, which is not replaced.
    #[error("{} exists and is no socket", path.display())]
    NotASocket {
        /// The file.
        path: PathBuf,
    },
    /// The socket cannot be created.
    #[error("{}: {source}", path.display())]
    Socket {
        /// The socket.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The TCP address cannot be bound.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
}

impl AdminError {
    /// The configuration key that the error concerns.
    #[must_use]
    pub const fn key(&self) -> &'static str {
        if matches!(self, Self::Listen { .. }) { "admin.listen" } else { "admin.socket" }
    }

    /// Suggested action.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Taken { .. } => "stop that one, or give this node a socket of its own",
            Self::NotASocket { .. } => "choose another path",
            Self::Socket { .. } => "choose a path whose directory belongs to the user that runs the agent",
            Self::Listen { address, source } if source.kind() == io::ErrorKind::PermissionDenied => {
                starling_host::loopback::listen_hint(*address, source)
            }
            Self::Listen { .. } => "choose another port, or write \"off\"",
        }
    }
}

/// The admin API, bound and not serving yet.
#[derive(Debug)]
pub struct Server {
    socket: SocketFile,
    tcp: Option<std::net::TcpListener>,
}

impl Server {
    /// Binds the Unix socket and the TCP address. Continues without TCP if its default address is in use.
    pub fn bind(config: &config::Admin) -> Result<Self, AdminError> {
        let socket = SocketFile::bind(&config.socket)?;
        let listen = |listen: config::Listen| -> Result<Option<std::net::TcpListener>, AdminError> {
            let address = listen.address;
            let bound = std::net::TcpListener::bind(address).and_then(|tcp| tcp.set_nonblocking(true).map(|()| tcp));
            match bound {
                Ok(tcp) => {
                    loopback::serve_this_host(&tcp, address.ip());
                    Ok(Some(tcp))
                }
                Err(source) if listen.explicit => Err(AdminError::Listen { address, source }),
                Err(source) => {
                    tracing::warn!(%address, %source, "admin.listen is taken: no metrics over TCP; set it or write \"off\"");
                    Ok(None)
                }
            }
        };
        Ok(Self { socket, tcp: config.listen.map(listen).transpose()?.flatten() })
    }

    /// The TCP address, if one is bound.
    #[must_use]
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        self.tcp.as_ref().and_then(|tcp| tcp.local_addr().ok())
    }

    /// Serves until `stop`. Then gives open requests a second to finish, and removes the socket.
    ///
    /// # Errors
    /// If there is no IO driver to register with.
    pub async fn serve(self, source: Arc<dyn Source>, stop: CancellationToken) -> io::Result<()> {
        let Self { socket, tcp } = self;
        let unix = UnixListener::from_std(socket.listener.try_clone()?)?;
        let tasks = TaskTracker::new();
        let unix_routes = router(Arc::clone(&source), Access::UnixSocket);
        let over_unix = accept(&tasks, &stop, unix_routes, || async { unix.accept().await.map(|(stream, _)| stream) });
        match tcp {
            None => over_unix.await,
            Some(tcp) => {
                let tcp = TcpListener::from_std(tcp)?;
                let loopback = tcp.local_addr()?.ip().is_loopback();
                let access = if loopback { Access::Loopback } else { Access::Public };
                let routes = router(source, access);
                let over_tcp = accept(&tasks, &stop, routes, || async { tcp.accept().await.map(|(stream, _)| stream) });
                tokio::join!(over_unix, over_tcp);
            }
        }
        tasks.close();
        let _ = tokio::time::timeout(STOP_TIMEOUT, tasks.wait()).await;
        Ok(())
    }
}

/// Serves other routes with the limits of the admin API, until the future is dropped.
pub async fn serve_routes(listener: TcpListener, routes: Router) {
    let next = || async { listener.accept().await.map(|(stream, _)| stream) };
    accept(&TaskTracker::new(), &CancellationToken::new(), routes, next).await;
}

async fn accept<S, F>(tasks: &TaskTracker, stop: &CancellationToken, routes: Router, next: impl Fn() -> F)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = io::Result<S>>,
{
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut reserve = FdReserve::default();
    reserve.refill();
    loop {
        let accepted = async {
            let permit = Arc::clone(&permits).acquire_owned().await;
            (permit, next().await)
        };
        let (permit, stream) = tokio::select! {
            () = stop.cancelled() => return,
            accepted = accepted => accepted,
        };
        match stream {
            Ok(stream) => {
                let connection = serve_connection(stream, routes.clone(), stop.clone());
                tasks.spawn(async move {
                    connection.await;
                    drop(permit);
                });
                reserve.refill();
            }
            // The process has run out of file descriptors. A reserved one is now free, so try again at once.
            Err(error) if reserve.release(&error) => {}
            Err(error) => {
                tracing::warn!(%error, "the admin API cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn serve_connection<S>(stream: S, routes: Router, stop: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service = TowerToHyperService::new(routes);
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(MAX_HEAD_BYTES);
    let connection = http.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => return log_error(ended),
        () = stop.cancelled() => {}
        () = tokio::time::sleep(CONNECTION_TIMEOUT) => {}
    }
    connection.as_mut().graceful_shutdown();
    // Close the connection if its client does not read.
    if let Ok(ended) = tokio::time::timeout(STOP_TIMEOUT, connection).await {
        log_error(ended);
    }
}

fn log_error(ended: hyper::Result<()>) {
    if let Err(error) = ended {
        tracing::debug!(%error, "an admin connection failed");
    }
}

/// A bound Unix socket. Dropping it removes its file.
#[derive(Debug)]
struct SocketFile {
    listener: std::os::unix::net::UnixListener,
    path: PathBuf,
    /// Device and inode, so that a successor's socket at the same path is not removed.
    file: (u64, u64),
}

impl SocketFile {
    /// Creates the directory (mode 0700) if needed, and replaces a stale socket. Fails if another agent listens there.
    fn bind(path: &Path) -> Result<Self, AdminError> {
        let failed = |source: io::Error| AdminError::Socket { path: path.to_owned(), source };
        if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
        }
        remove_stale(path)?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None).map_err(failed)?;
        socket.bind(&SockAddr::unix(path).map_err(failed)?).map_err(failed)?;
        // Set the mode before `listen`, so that no client can connect earlier.
        fs::set_permissions(path, Permissions::from_mode(0o600)).map_err(failed)?;
        socket.listen(BACKLOG).map_err(failed)?;
        socket.set_nonblocking(true).map_err(failed)?;
        let file = file_id(path).map_err(failed)?;
        Ok(Self { listener: socket.into(), path: path.to_owned(), file })
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|file| file == self.file) {
            // On an error, the next start replaces the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Removes the socket of an agent that no longer runs.
fn remove_stale(path: &Path) -> Result<(), AdminError> {
    let failed = |source: io::Error| AdminError::Socket { path: path.to_owned(), source };
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(AdminError::NotASocket { path: path.to_owned() });
        }
        Ok(_) => {}
    }
    match UnixStream::connect(path) {
        Ok(_) => Err(AdminError::Taken { path: path.to_owned() }),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path).map_err(failed),
        Err(error) => Err(failed(error)),
    }
}
